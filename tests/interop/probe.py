#!/usr/bin/env python3
"""Usage: probe.py HOST:PORT [SASL-HOST:PORT]

Sends odd requests to a broker and prints one line for each answer. `run probe` compares the output
for annals with that for a real Kafka. Needs nothing but Python 3. Errors are Kafka's error codes.
WITHOUT="groups transactions" leaves these parts out."""
import os, socket, struct, sys, time

host, port = sys.argv[1].rsplit(":", 1)
run = os.urandom(4).hex()
without = os.environ.get("WITHOUT", "").split()
table = []
for n in range(256):
    for _ in range(8):
        n = n >> 1 ^ (0x82F63B78 if n & 1 else 0)
    table.append(n)


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = table[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def i8(n): return struct.pack(">b", n)
def i16(n): return struct.pack(">h", n)
def i32(n): return struct.pack(">i", n)
def i64(n): return struct.pack(">q", n)
def text(s): return i16(-1) if s is None else i16(len(s)) + s.encode()
def data(b): return i32(-1) if b is None else i32(len(b)) + b
def array(items): return i32(len(items)) + b"".join(items)


class Answer:
    def __init__(self, body): self.body, self.at = body, 0
    def take(self, form):
        value = struct.unpack_from(">" + form, self.body, self.at)[0]
        self.at += struct.calcsize(">" + form)
        return value
    def text(self): return self.raw(self.take("h"))
    def data(self): return self.raw(self.take("i"))
    def raw(self, size):
        if size < 0: return None
        self.at += size
        return self.body[self.at - size:self.at]
    def each(self, read): return [read(self) for _ in range(max(0, self.take("i")))]


class Connection:
    def __init__(self, to=None): self.socket = socket.create_connection((host, int(port)) if to is None else to, 5)
    def send(self, key, version, body): self.socket.sendall(data(i16(key) + i16(version) + i32(7) + text("probe") + body))
    def receive(self):
        """The body of the next answer, or None when the broker closed the connection."""
        try:
            size = struct.unpack(">i", self.exactly(4))[0]
            return Answer(self.exactly(size)[4:])
        except ConnectionError:
            return None
    def exactly(self, size):
        out = b""
        while len(out) < size:
            part = self.socket.recv(size - len(out))
            if not part: raise ConnectionResetError
            out += part
        return out
    def ask(self, key, version, body):
        self.send(key, version, body)
        return self.receive()


def say(what, result): print(f"{what}: {result}", flush=True)
def fate(connection):
    connection.socket.settimeout(2)
    try: return "closed" if connection.receive() is None else "answered"
    except socket.timeout: return "silence"


def batch(values=(b"a", b"b", b"c"), time_ms=None, producer=(-1, -1, -1), attributes=0, count=None, last=None, magic=2, wrong=0, base=0, records=None):
    stamp = int(time.time() * 1000) if time_ms is None else time_ms
    if records is None:
        records = b""
        for i, value in enumerate(values):
            record = b"\0\0" + bytes([i * 2]) + b"\x01" + varint(len(value)) + value + b"\0"
            records += varint(len(record)) + record
    size = len(values)
    tail = (i16(attributes) + i32(size - 1 if last is None else last) + i64(stamp) + i64(stamp) + i64(producer[0]) + i16(producer[1])
            + i32(producer[2]) + i32(size if count is None else count) + records)
    tail = i32(0) + i8(magic) + struct.pack(">I", crc32c(tail) ^ wrong) + tail
    return i64(base) + i32(len(tail)) + tail


def varint(n):
    n, out = n << 1, b""
    while n > 127:
        out, n = out + bytes([n & 127 | 128]), n >> 7
    return out + bytes([n])


main = Connection()
topic = f"probe-{run}"


def produce(records, acks=-1, partition=0, name=topic, connection=main, transaction=None):
    body = text(transaction) + i16(acks) + i32(5000) + array([text(name) + array([i32(partition) + data(records)])])
    connection.send(0, 3, body)
    if acks == 0: return fate(connection)
    try: answer = connection.receive()
    except socket.timeout: answer = "silence"
    if not isinstance(answer, Answer):
        connection.__init__()
        return answer or "closed"
    return answer.each(lambda a: (a.text(), a.each(lambda p: (p.take("i"), p.take("h"), p.take("q"), p.take("q")))))[0][1][0][1:3]


def fetch(offset, name=topic, most=1 << 20, least=1, wait=300, partition=0, committed=False):
    answer = main.ask(1, 4, i32(-1) + i32(wait) + i32(least) + i32(most) + i8(committed) + array([text(name) + array([i32(partition) + i64(offset) + i32(most)])]))
    answer.take("i")
    def read(p):
        p.take("i")
        error, end, stable = p.take("h"), p.take("q"), p.take("q")
        aborted = [first for _, first in p.each(lambda a: (a.take("q"), a.take("q")))]
        records = p.data()
        first = struct.unpack_from(">q", records)[0] if records else None
        return f"error {error}, high watermark {end}, last stable {stable}, first batch {first}, records {'null' if records is None else 'some' if records else 'empty'}" + f", aborted from {aborted}" * bool(aborted)
    return answer.each(lambda a: (a.text(), a.each(read)))[0][1][0]


def offset(stamp, name=topic):
    answer = main.ask(2, 1, i32(-1) + array([text(name) + array([i32(0) + i64(stamp)])]))
    return answer.each(lambda a: (a.text(), a.each(lambda p: (p.take("i"), p.take("h"), p.take("q"), p.take("q")))))[0][1][0][1:]


def metadata(name):
    answer = main.ask(3, 4, array([text(name)]) + i8(1))
    answer.take("i"), answer.each(lambda b: (b.take("i"), b.text(), b.take("i"), b.text())), answer.text(), answer.take("i")
    numbers = lambda a: a.each(lambda x: x.take("i"))
    return answer.each(lambda t: (t.take("h"), t.text(), t.take("b"), len(t.each(lambda p: (p.take("h"), p.take("i"), p.take("i"), numbers(p), numbers(p))))))[0]


# Framing and versions
answer = Connection().ask(18, 0, b"")
error, keys = answer.take("h"), answer.each(lambda a: (a.take("h"), a.take("h"), a.take("h")))
say("versions", " ".join(f"{k}:{low}-{high}" for k, low, high in sorted(keys)))
answer = Connection().ask(18, 99, b"\0")
say("ApiVersions 99", answer and (answer.take("h"), answer.each(lambda a: (a.take("h"), a.take("h"), a.take("h")))[:2]))
for what, frame in {"key 999": data(i16(999) + i16(0) + i32(1) + text("x")), "Fetch 3": data(i16(1) + i16(3) + i32(1) + text("x") + bytes(40)),
                    "Produce 2": data(i16(0) + i16(2) + i32(1) + text("x") + bytes(40)), "length 0": i32(0), "length -1": i32(-1), "length 2^31-1": i32(2**31 - 1),
                    "19 bytes, 2^31-1 topics": bytes.fromhex("0000000f00030001000000010001787fffffff"), "header cut short": data(i16(3))}.items():
    odd = Connection()
    odd.socket.sendall(frame)
    say(what, fate(odd))

# Topics and produce. The pair is (error, first offset).
say("Metadata creates a topic", metadata(topic)[0])
for _ in range(100):
    if metadata(topic)[0] == 0: break
    time.sleep(0.1)
say("bad topic name", metadata("a b")[0])
say("produce", produce(batch()))
say("produce, base offset 77 from the client", produce(batch(base=77)))
say("produce, wrong checksum", produce(batch(wrong=1)))
say("produce, two batches", produce(batch() + batch()))
say("produce, null", produce(None))
say("produce, empty", produce(b""))
say("produce, cut short", produce(batch()[:-3]))
say("produce, magic 1", produce(batch(magic=1)))
say("produce, magic 3", produce(batch(magic=3)))
say("produce, count 2 for 3 records", produce(batch(count=2)))
say("produce, count 3, last offset delta 7", produce(batch(last=7)))
say("produce, control bit", produce(batch(attributes=32)))
say("produce, transactional bit without a transaction", produce(batch(attributes=16)))
say("produce, garbage said to be gzip", produce(batch(attributes=1)))
say("produce, codec 5", produce(batch(attributes=5)))
say("produce, garbage records", produce(batch(records=b"\xff" * 20)))
say("produce, stamped in two days", produce(batch(time_ms=int(time.time() * 1000) + 172_800_000)))
say("produce, stamped 1970", produce(batch(time_ms=5)))
say("produce, 2 MB", produce(batch([bytes(2_000_000)])))
say("produce, partition 99", produce(batch(), partition=99))
say("produce, acks 2", produce(batch(), acks=2))
say("produce, acks 0", produce(batch(), acks=0, connection=Connection()))
say("produce, acks 0, wrong checksum", produce(batch(wrong=1), acks=0, connection=Connection()))

# Idempotence, on a partition of its own
answer = main.ask(22, 1, text(None) + i32(60000))
answer.take("i"), answer.take("h")
me, epoch = answer.take("q"), answer.take("h")
def numbered(sequence, who=None, term=None):
    """Like a client, this retries after NOT_ENOUGH_REPLICAS, by which annals waits for earlier batches."""
    for _ in range(100):
        result = produce(batch([b"x"] * 2, producer=(me if who is None else who, epoch if term is None else term, sequence)), partition=1)
        if result[0] != 19: break
        time.sleep(0.1)
    return result
for what, result in [("sequence 0", numbered(0)), ("sequence 0 again", numbered(0)), ("sequence 4 after 0..1", numbered(4)), ("sequence 2", numbered(2)),
                     ("sequences 4 to 12", [numbered(n)[0] for n in range(4, 14, 2)]), ("sequence 12 again", numbered(12)), ("sequence 0, older than five batches", numbered(0)),
                     ("next epoch, sequence 5", numbered(5, term=epoch + 1)), ("next epoch, sequence 0", numbered(0, term=epoch + 1)), ("old epoch", numbered(14)),
                     ("unknown producer, sequence 5", numbered(5, who=me + 1_000_000, term=0))]:
    say("idempotent, " + what, result)

# Fetch and offsets
say("fetch at 0", fetch(0))
say("fetch at 1, inside a batch", fetch(1))
say("fetch, 1 byte at most", fetch(0, most=1))
end = offset(-1)[2]
say("fetch at the end", fetch(end))
say("fetch behind the end", fetch(end + 1))
say("fetch at -5", fetch(-5))
say("fetch from an unknown topic", fetch(0, name="none-" + run))
say("offset of the latest, earliest", (offset(-1), offset(-2)))
say("offset for a time in ten days", offset(int(time.time() * 1000) + 864_000_000))
say("offset for time 0", offset(0)[2])
say("offset for -77", offset(-77))


def groups():
    print("== groups")
    group = "group-" + run
    for _ in range(100):
        answer = main.ask(10, 1, text(group) + i8(0))
        answer.take("i")
        if answer.take("h") == 0: break
        time.sleep(0.1)
    def join(member, session=10000, name=group, kind="consumer", protocol="range", version=4):
        answer = main.ask(11, version, text(name) + i32(session) + i32(10000) + text(member) + text(kind) + array([text(protocol) + data(b"\0\0")]))
        answer.take("i")
        error, generation, chosen, leader, who = answer.take("h"), answer.take("i"), answer.text(), answer.text(), answer.text()
        return error, generation, chosen, who.decode()
    def commit(generation, member, name=group, where=topic, note="", partition=0):
        answer = main.ask(8, 2, text(name) + i32(generation) + text(member) + i64(-1) + array([text(where) + array([i32(partition) + i64(1) + text(note)])]))
        return answer.each(lambda a: (a.text(), a.each(lambda p: (p.take("i"), p.take("h")))))[0][1][0][1]
    def committed(name, where=topic):
        answer = main.ask(9, 1, text(name) + array([text(where) + array([i32(0)])]))
        return answer.each(lambda a: (a.text(), a.each(lambda p: (p.take("i"), p.take("q"), p.text(), p.take("h")))))[0][1][0][1:]
    def beat(generation, member, name=group):
        answer = main.ask(12, 1, text(name) + i32(generation) + text(member))
        answer.take("i")
        return answer.take("h")
    def delete(name):
        answer = main.ask(42, 0, array([text(name)]))
        answer.take("i")
        return answer.each(lambda a: (a.text(), a.take("h")))[0][1]
    for name in [group, "alone-" + run, "none-" + run]:
        while beat(0, "nobody", name) in (14, 15, 16): time.sleep(0.1)
    say("join, empty group name", join("", name="")[0])
    say("join, session of 1 ms", join("", session=1)[0])
    say("join, unknown member", join("nobody")[0])
    error, _, _, member = join("")
    say("join, no member id", error)
    error, generation, chosen, member = join(member)
    say("join with the id that came back", (error, generation, chosen))
    say("heartbeat before sync", beat(generation, member))
    answer = main.ask(14, 1, text(group) + i32(generation) + text(member) + array([text(member) + data(b"plan")]))
    answer.take("i")
    say("sync", (answer.take("h"), answer.data()))
    say("heartbeat, heartbeat of another generation, of nobody", (beat(generation, member), beat(generation + 1, member), beat(generation, "nobody")))
    say("join of another kind", join("", kind="connect")[0])
    say("join with no common protocol", join("", protocol="other")[0])
    say("commit, of another generation, of nobody", (commit(generation, member), commit(generation + 1, member), commit(generation, "nobody")))
    say("commit without membership in a live group", commit(-1, ""))
    say("commit for an unknown topic, for partition 99", (commit(generation, member, where="none-" + run), commit(generation, member, partition=99)))
    say("commit with 5000 bytes of metadata", commit(generation, member, note="x" * 5000))
    say("delete a live group, an unknown one", (delete(group), delete("none-" + run)))
    say("commit without a group", commit(-1, "", name="alone-" + run, note="kept"))
    say("committed: that, of an unknown group", (committed("alone-" + run), committed("none-" + run)))

    # Static members
    def join_static(member, instance):
        answer = main.ask(11, 5, text("static-" + run) + i32(10000) + i32(10000) + text(member) + text(instance) + text("consumer") + array([text("range") + data(b"")]))
        answer.take("i")
        return answer.take("h"), answer.take("i"), answer.text(), answer.text(), answer.text().decode()
    while beat(0, "nobody", "static-" + run) in (14, 15, 16): time.sleep(0.1)
    first, second = join_static("", "one"), join_static("", "one")
    say("static member joins, and its successor", (first[:2], second[:2]))
    say("static member that was replaced", join_static(first[4], "one")[0])


def transactions():
    print("== transactions")
    # They use partition 2.
    name = "txn-" + run
    def init(timeout=60000):
        answer = main.ask(22, 1, text(name) + i32(timeout))
        answer.take("i")
        return answer.take("h"), answer.take("q"), answer.take("h")
    def add(who, term, partition=2):
        answer = main.ask(24, 0, text(name) + i64(who) + i16(term) + array([text(topic) + array([i32(partition)])]))
        answer.take("i")
        return answer.each(lambda a: (a.text(), a.each(lambda p: (p.take("i"), p.take("h")))))[0][1][0][1]
    def end(who, term, commit):
        for _ in range(50):
            answer = main.ask(26, 0, text(name) + i64(who) + i16(term) + i8(commit))
            answer.take("i")
            error = answer.take("h")
            if error not in (14, 15, 16, 51): return error
            time.sleep(0.1)
    def ready(call):
        """Asks again while the coordinator loads or still writes the end of the last transaction."""
        for _ in range(50):
            result = call()
            if (result[0] if isinstance(result, tuple) else result) not in (14, 15, 16, 51): return result
            time.sleep(0.1)
    def write(who, term, sequence): return produce(batch([b"t"] * 2, producer=(who, term, sequence), attributes=16), partition=2, transaction=name)
    for _ in range(100):
        answer = main.ask(10, 1, text(name) + i8(1))
        answer.take("i")
        if answer.take("h") == 0: break
        time.sleep(0.1)
    say("transaction time-out of a day", ready(lambda: init(86_400_000))[0])
    error, who, term = ready(init)
    say("init", (error, term))
    say("end without a transaction", end(who, term, True))
    say("write without adding the partition", write(who, term, 0))
    say("add a partition, an unknown one", (ready(lambda: add(who, term)), add(who, term, 99)))
    say("write", write(who, term, 0))
    say("read uncommitted", fetch(0, partition=2))
    say("read committed", fetch(0, partition=2, committed=True))
    say("commit", end(who, term, True))
    time.sleep(0.5)
    say("commit again", end(who, term, True))
    say("abort after commit", end(who, term, False))
    say("read committed", fetch(0, partition=2, committed=True))
    say("add, write, abort", (ready(lambda: add(who, term)), write(who, term, 2), end(who, term, False)))
    time.sleep(0.5)
    say("read committed", fetch(3, partition=2, committed=True))
    say("add, write", (ready(lambda: add(who, term)), write(who, term, 4)))
    error, _, next_term = ready(init)
    say("init while it is open", (error, next_term - term))
    say("the older client adds, writes, ends", (add(who, term), write(who, term, 6), end(who, term, True)))
    say("read committed", fetch(3, partition=2, committed=True))


for part in groups, transactions:
    if part.__name__ not in without: part()

# SASL
if len(sys.argv) > 2:
    print("== SASL")
    guarded = sys.argv[2].rsplit(":", 1)
    guarded = guarded[0], int(guarded[1])
    odd = Connection(guarded)
    odd.send(3, 4, array([]) + i8(0))
    say("Metadata before SASL", fate(odd))
    odd = Connection(guarded)
    answer = odd.ask(17, 1, text("NONE"))
    say("unknown mechanism", (answer.take("h"), sorted(answer.each(Answer.text)), fate(odd)))
    for password in "wrong", "secret":
        odd = Connection(guarded)
        error = odd.ask(17, 1, text("PLAIN")).take("h")
        answer = odd.ask(36, 1, data(b"\0alice\0" + password.encode()))
        say(f"PLAIN, {password} password", (error, answer.take("h"), answer.text(), answer.data(), fate(odd)))
