"""Kafka's protocol for any request and version, driven by the layouts of its messages.

A message is a dictionary with the field names of the "Kafka protocol guide". A field that is left
out gets its default, and one that the version lacks is ignored."""
import gzip
import io
import json
import re
import select
import socket
import struct
import zipfile

NUMBERS = {"bool": ">?", "int8": ">b", "int16": ">h", "uint16": ">H", "int32": ">i", "int64": ">q", "float64": ">d"}
NO_ID = "0" * 32
TIMEOUT = 60


def read_layouts(jar, requests):
    """The layouts of these requests and of their responses, from the jar of Kafka's Java client."""

    def describe(field, shared):
        kept = {key: field[key] for key in ("name", "type", "versions", "nullableVersions", "tag", "default") if key in field}
        if fields := field.get("fields") or shared.get(field["type"].removeprefix("[]")):
            kept["fields"] = [describe(it, shared) for it in fields]
        return kept

    layouts = {}
    with zipfile.ZipFile(jar) as archive:
        for path in archive.namelist():
            if re.fullmatch(r"common/message/\w+(Request|Response)\.json", path):
                message = json.loads(re.sub(r"(?m)^\s*//.*$", "", archive.read(path).decode()))
                if message["apiKey"] in requests:
                    shared = {it["name"]: it["fields"] for it in message.get("commonStructs", [])}
                    fields = [describe(it, shared) for it in message["fields"]]
                    layouts[message["name"]] = {"key": message["apiKey"], "flexible": message["flexibleVersions"], "fields": fields}
    return layouts


def includes(versions, version):
    if versions == "none":
        return False
    if versions.endswith("+"):
        return version >= int(versions[:-1])
    first, _, last = versions.partition("-")
    return int(first) <= version <= int(last or first)


def unsigned(number):
    out = b""
    while number > 127:
        out, number = out + bytes([number & 127 | 128]), number >> 7
    return out + bytes([number])


def signed(number):
    return unsigned(number << 1 ^ number >> 63)


def read_unsigned(source):
    number = shift = 0
    while (byte := source.read(1)[0]) > 127:
        number, shift = number | (byte & 127) << shift, shift + 7
    return number | byte << shift


def read_signed(source):
    number = read_unsigned(source)
    return number >> 1 ^ -(number & 1)


def read_numbers(source, form):
    return struct.unpack(form, source.read(struct.calcsize(form)))


def default_of(field):
    kind, given = field["type"], str(field.get("default", ""))
    if given == "null":
        return None
    if kind == "bool":
        return given.lower() == "true"
    if kind in NUMBERS:
        return int(given or "0", 0)
    return [] if kind.startswith("[]") else {"string": given, "uuid": NO_ID, "bytes": b"", "records": None}.get(kind, {})


class Codec:
    """Encodes and decodes one version of one message."""

    def __init__(self, layout, version):
        self.fields, self.version, self.is_flexible = layout["fields"], version, includes(layout["flexible"], version)

    def is_nullable(self, field):
        return includes(field.get("nullableVersions", "none"), self.version)

    def encode(self, message, fields=None):
        out = b""
        for field in fields or self.fields:
            if includes(field["versions"], self.version) and "tag" not in field:
                value = message.get(field["name"], default_of(field))
                if value is None and not self.is_nullable(field):
                    value = default_of({"type": field["type"]})
                out += self.encode_value(field["type"], field, value)
        return out + b"\0" * self.is_flexible

    def encode_value(self, kind, field, value):
        if kind in NUMBERS:
            return struct.pack(NUMBERS[kind], value)
        if kind == "uuid":
            return bytes.fromhex(value)
        if kind[0].isupper():
            is_marked = kind == field["type"] and self.is_nullable(field)
            return b"\xff" if value is None else b"\1" * is_marked + self.encode(value, field["fields"])
        if isinstance(value, str):
            value = value.encode()
        size = -1 if value is None else len(value)
        out = unsigned(size + 1) if self.is_flexible else struct.pack(">h" if kind == "string" else ">i", size)
        if kind.startswith("[]"):
            return out + b"".join(self.encode_value(kind[2:], field, it) for it in value or [])
        return out + (value or b"")

    def decode(self, source, fields=None):
        fields = [it for it in fields or self.fields if includes(it["versions"], self.version)]
        message = {it["name"]: self.decode_value(source, it["type"], it) for it in fields if "tag" not in it}
        for _ in range(read_unsigned(source) if self.is_flexible else 0):
            tag = read_unsigned(source)
            content = io.BytesIO(source.read(read_unsigned(source)))
            field = next((it for it in fields if it.get("tag") == tag), {"name": f"tag {tag}"})
            message[field["name"]] = self.decode_value(content, field["type"], field) if "type" in field else content.read()
        return message

    def decode_value(self, source, kind, field):
        if kind in NUMBERS:
            return read_numbers(source, NUMBERS[kind])[0]
        if kind == "uuid":
            return source.read(16).hex()
        if kind[0].isupper():
            is_null = kind == field["type"] and self.is_nullable(field) and source.read(1) == b"\xff"
            return None if is_null else self.decode(source, field["fields"])
        size = read_unsigned(source) - 1 if self.is_flexible else read_numbers(source, ">h" if kind == "string" else ">i")[0]
        if size < 0:
            return None
        if kind.startswith("[]"):
            return [self.decode_value(source, kind[2:], field) for _ in range(size)]
        return source.read(size).decode() if kind == "string" else source.read(size)


class Connection:
    """One request at a time. It connects again after the broker has closed the connection."""

    def __init__(self, address, layouts, client_id):
        self.address, self.layouts, self.client_id, self.socket = address, layouts, client_id, None

    def send(self, name, version, message):
        """Returns the request with the fields that were sent."""
        if not self.socket:
            host, port = self.address.rsplit(":", 1)
            self.socket = socket.create_connection((host, int(port)), TIMEOUT)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        layout, self.awaited = self.layouts[name + "Request"], (name, version)
        codec = Codec(layout, version)
        header = struct.pack(">hhih", layout["key"], version, 0, len(self.client_id)) + self.client_id.encode() + b"\0" * codec.is_flexible
        body = codec.encode(message)
        self.socket.sendall(struct.pack(">i", len(header + body)) + header + body)
        return codec.decode(io.BytesIO(body))

    def has_response(self, seconds):
        return bool(select.select([self.socket], [], [], seconds)[0])

    def receive(self):
        """The response, or `{"Connection": …}` with the reason why there is none."""
        name, version = self.awaited
        try:
            source = io.BytesIO(self.read(struct.unpack(">i", self.read(4))[0])[4:])
        except (ConnectionError, TimeoutError) as error:
            self.close()
            return {"Connection": "silent" if isinstance(error, TimeoutError) else "closed"}
        codec = Codec(self.layouts[name + "Response"], version)
        source.read(codec.is_flexible and name != "ApiVersions")
        response = codec.decode(source)
        assert not source.read(), f"the response to {name} {version} has bytes after its end"
        return response

    def read(self, size):
        out = b""
        while len(out) < size:
            if not (part := self.socket.recv(size - len(out))):
                raise ConnectionResetError
            out += part
        return out

    def ask(self, name, version, **message):
        self.send(name, version, message)
        return self.receive()

    def close(self):
        if self.socket:
            self.socket.close()
        self.socket = None


def crc_of_byte(crc):
    for _ in range(8):
        crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc


CRC_TABLE = [crc_of_byte(byte) for byte in range(256)]


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = CRC_TABLE[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


# The attributes of a batch.
GZIP, CODECS, TRANSACTIONAL, CONTROL = 1, 7, 16, 32
# From the attributes to the count of records.
BATCH_HEADER = ">hiqqqhii"


def encode_batch(records, producer=(-1, -1, -1), attributes=0):
    """Each record is a time, a key and a value. The producer is an id, an epoch and a sequence."""

    def sized(data):
        return signed(-1) if data is None else signed(len(data)) + data

    times = [record[0] for record in records]
    body = b"".join(
        sized(b"\0" + signed(time - times[0]) + signed(index) + sized(key) + sized(value) + b"\0")
        for index, (time, key, value) in enumerate(records)
    )
    if attributes & CODECS == GZIP:
        body = gzip.compress(body, mtime=0)
    checked = struct.pack(BATCH_HEADER, attributes, len(records) - 1, times[0], max(times), *producer, len(records)) + body
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked


def decode_batches(data):
    """The whole batches. Their records are read only if they are plain or compressed by gzip."""
    source, batches = io.BytesIO(data), []
    while len(data) - source.tell() >= 21:
        offset, size, epoch, _, crc = read_numbers(source, ">qiibI")
        if len(checked := source.read(size - 9)) < size - 9:
            break
        body = io.BytesIO(checked)
        names = "Attributes", "LastOffsetDelta", "BaseTimestamp", "MaxTimestamp", "ProducerId", "ProducerEpoch", "BaseSequence", "Count"
        batch = {"BaseOffset": offset, "LeaderEpoch": epoch, "IsIntact": crc == crc32c(checked), **dict(zip(names, read_numbers(body, BATCH_HEADER)))}
        batches.append(batch)
        if batch["IsIntact"] and batch["Attributes"] & CODECS <= GZIP:
            body = io.BytesIO(gzip.decompress(body.read())) if batch["Attributes"] & GZIP else body
            records = [body.read(read_signed(body)) for _ in range(batch["Count"])]
            # A marker ends with the epoch of its coordinator and the count of headers.
            batch["Content"] = b"".join(records)[: -5 if batch["Attributes"] & CONTROL else None]
    return batches
