"""The client of one random sequence: it sends requests, and writes down what it is answered.

Two brokers choose different ids, ports and times. The transcript has names in place of those, so
that the transcripts of two brokers are equal if the brokers behave alike."""
import json
import os
import random
import re
import time

from protocol import NO_ID, TIMEOUT, Connection, decode_batches

# In a transcript, this stands for the prefix that keeps the names of a sequence apart from others.
OWN = "~"

# Texts for people, and figures that depend on the machine.
IGNORED = {"ErrorMessage", "BatchIndexErrorMessage", "Documentation", "PartitionSize", "TotalBytes", "UsableBytes"}
# Of these, only the sign is compared.
OPAQUE = {
    "Port", "SessionId", "GenerationId", "MemberEpoch", "GenerationIdOrMemberEpoch", "GroupEpoch", "AssignmentEpoch", "CoordinatorEpoch",
    "FinalizedFeaturesEpoch", "LastFetchTimestamp", "LastCaughtUpTimestamp",
}
TIMES = {"Timestamp", "BaseTimestamp", "MaxTimestamp", "LastTimestamp", "LogAppendTimeMs", "TransactionStartTimeMs"}
# The lists that can have things of other sequences, each with the field that has the name.
SHARED_LISTS = {
    ("Metadata", "Topics"): "Name", ("DescribeTopicPartitions", "Topics"): "Name", ("DescribeLogDirs", "Topics"): "Name",
    ("ListGroups", "Groups"): "GroupId", ("ListTransactions", "TransactionStates"): "TransactionalId",
    ("DescribeUserScramCredentials", "Results"): "User",
}
# The order of other lists has no meaning.
ORDERED_LISTS = {"Records", "Results of CreateAcls", "FilterResults", "Synonyms"}

COORDINATOR_LOAD_IN_PROGRESS, CONCURRENT_TRANSACTIONS = 14, 51


def wait_until(what, find):
    deadline = time.monotonic() + TIMEOUT
    while not (found := find()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT} seconds until {what}")
        time.sleep(0.005)
    return found


def error_codes(value):
    """All codes in a response, without the one for success."""
    if isinstance(value, list):
        return {code for item in value for code in error_codes(item)}
    if not isinstance(value, dict):
        return set()
    own = {value.get("ErrorCode", 0), value.get("PartitionErrorCode", 0), -1 if "Connection" in value else 0} - {0}
    return own | error_codes(list(value.values()))


class Client:
    def __init__(self, address, protocol, seed, observe):
        """`observe` gets each entry of the transcript. It may end the sequence by an exception."""
        self.address, self.protocol, self.seed, self.observe = address, protocol, seed, observe
        self.prefix = f"q{os.urandom(4).hex()}-"
        # The records have times from here on, which lie in the past.
        self.start = int(time.time() * 1000) - 600_000
        self.names, self.connections = {}, {}
        self.begin_step(0)

    def begin_step(self, number):
        self.random = random.Random(f"{self.seed}/{number}").random

    def chance(self, probability):
        return self.random() < probability

    def pick(self, *choices):
        return choices[int(self.random() * len(choices))]

    def usually(self, usual, *odd, probability=0.08):
        """It draws the same count of numbers in either case."""
        is_odd, choice = self.chance(probability), self.pick(*odd)
        return choice if is_odd else usual

    def some(self, draw, repeats=False):
        """Mostly one or two results of `draw`."""
        items = [draw() for _ in range(self.pick(*[1] * 14, *[2] * 8, 3, 0))]
        return items if repeats else [item for index, item in enumerate(items) if item not in items[:index]]

    def version(self, request, oldest=0):
        first, last = self.protocol["versions"][request]
        return self.pick(*range(max(first, oldest), last + 1))

    def connection(self, client_id="main"):
        return self.connections.setdefault(client_id, Connection(self.address, self.protocol["layouts"], client_id))

    def look(self, request, **message):
        """Sends a request that is no part of the transcript."""
        return self.connection().ask(request, self.protocol["versions"][request][1], **message)

    def send(self, request, version=None, client_id="main", **message):
        """Returns the function that receives the response and writes both down."""
        version = self.version(request) if version is None else version
        connection = self.connection(client_id)
        sent = connection.send(request, version, message)

        def receive(learn=lambda response: None):
            response = connection.receive()
            while error_codes(response) & {COORDINATOR_LOAD_IN_PROGRESS, CONCURRENT_TRANSACTIONS} and time.monotonic() < deadline:
                time.sleep(0.01)
                response = connection.ask(request, version, **message)
            learn(response)
            self.note(request, version, sent, response)
            return response

        deadline = time.monotonic() + TIMEOUT
        receive.note_waiting = lambda: self.note(request, version, sent, {"Connection": "waits"})
        return receive

    def ask(self, request, version=None, client_id="main", learn=lambda response: None, **message):
        """`learn` gets the response first, so that it can give names to new ids."""
        return self.send(request, version, client_id, **message)(learn)

    def note(self, request, version, sent, response):
        self.observe([request, version, self.normalize(None, "", sent), self.normalize(request, "", response)])

    def normalize(self, request, field, value):
        """`request` is `None` for the fields of a request, whose lists keep their order."""
        if isinstance(value, dict):
            ignored = IGNORED | self.opaque_fields(request)
            return {name: self.normalize(request, name, item) for name, item in value.items() if name not in ignored}
        if isinstance(value, list):
            items = [self.normalize(request, field, item) for item in value]
            if name := SHARED_LISTS.get((request, field)):
                items = [item for item in items if not re.match(r"q[0-9a-f]{8}-|__|alice$", item[name] or "") and (request, item[name]) != ("ListGroups", "")]
            is_ordered = request is None or {field, f"{field} of {request}"} & ORDERED_LISTS
            return items if is_ordered else sorted(items, key=json.dumps)
        if isinstance(value, bytes):
            if field == "Records":
                return self.normalize(request, field, decode_batches(value))
            value = value.decode("latin-1")
        if field in ("TopicId", "ProducerId", "V3AndBelowProducerId", "ProducerIdFilters") and value in self.names:
            return self.names[value]
        if field == "TopicId":
            return "none" if value == NO_ID else "unknown"
        if field in ("ClusterId", "LogDir", "Path") and value:
            return "any"
        if isinstance(value, str):
            # An id of a member ends with a random part.
            return re.sub(r"-[-0-9a-f]{32,36}$", "-ID", value.replace(self.prefix, OWN))
        if field in OPAQUE:
            return min(value, 1)
        if field in TIMES and value >= self.start:
            return "now" if 300_000 < value - self.start < 1_800_000 else f"start + {value - self.start}"
        return value

    @staticmethod
    def opaque_fields(request):
        """Which member gets which partition, and when, is up to the broker. `Groups.settle` checks the result."""
        if request in ("ConsumerGroupHeartbeat", "ConsumerGroupDescribe"):
            return {"Assignment", "TargetAssignment", "HeartbeatIntervalMs"}
        return {"HighWatermark", "LeaderEpoch", "LogEndOffset", "ReplicaDirectoryId"} if request == "DescribeQuorum" else set()

    def close(self):
        for connection in self.connections.values():
            connection.close()
