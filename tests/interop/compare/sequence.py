"""Draws a random sequence of requests. The same seed gives the same requests to each broker.

A step may depend on earlier responses, but only on what the transcript shows of them. A method
whose name begins with `step_` is drawn by the themes that name its class."""
import hashlib
import struct
from functools import partial

from client import Client, error_codes, wait_until
from protocol import GZIP, TRANSACTIONAL, encode_batch

STEP_COUNT = 40
HOUR, LONG_MAX = 3_600_000, 2**63 - 1
TOPIC, BROKER, GROUP = 2, 4, 32
SET, DELETE, APPEND, SUBTRACT = range(4)
MEMBER_ID_REQUIRED = 79

# These decide what a produce request does, and remove no record while a sequence runs.
RECORD_SETTINGS = {
    "cleanup.policy": ["compact", "delete", "compact,delete"],
    "compression.type": ["producer", "gzip", "uncompressed"],
    "max.message.bytes": [200, 100_000],
    "message.timestamp.after.max.ms": [HOUR, LONG_MAX],
    "message.timestamp.before.max.ms": [HOUR, LONG_MAX],
    "message.timestamp.type": ["CreateTime", "LogAppendTime"],
}
TIMES = [0, 1, 999, 60_000, HOUR + 1, LONG_MAX, -1, -2]
# The topic with these gets no records.
SETTINGS = {
    "cleanup.policy": ["compact", "delete", "delete,compact", " compact , delete", "compact,compact", "Compact", ""],
    "compression.gzip.level": [-1, 0, 1, 9, 10],
    "compression.lz4.level": [0, 1, 17, 18],
    "compression.type": ["producer", "gzip", "lz4", "snappy", "zstd", "uncompressed", "none", "GZIP"],
    "compression.zstd.level": [-131_073, -5, 22, 23],
    "delete.retention.ms": TIMES,
    "file.delete.delay.ms": TIMES,
    "flush.messages": [0, 1, 10_000, LONG_MAX],
    "flush.ms": TIMES,
    "follower.replication.throttled.replicas": ["", "*", "0:0,1:0", "0"],
    "index.interval.bytes": [-1, 0, 4096, 2**31],
    "leader.replication.throttled.replicas": ["", "*", "0:0", "*,0:0"],
    "local.retention.bytes": [-3, -2, -1, 1000],
    "local.retention.ms": [-3, -2, -1, 1000],
    "max.compaction.lag.ms": TIMES,
    "max.message.bytes": [-1, 0, 1, 1_048_588, 100_000_000, 2**31],
    "message.timestamp.after.max.ms": TIMES,
    "message.timestamp.before.max.ms": TIMES,
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "createtime"],
    "min.cleanable.dirty.ratio": [0, "0.005", "0.50", 1, "1e-1", "1.1", "-0.1", "NaN"],
    "min.compaction.lag.ms": TIMES,
    "min.insync.replicas": [0, 1, 2, 3],
    "preallocate": ["true", "false", "TRUE", "yes"],
    "remote.storage.enable": ["true", "false"],
    "retention.bytes": [0, 1, 2**40, LONG_MAX, -1, -2],
    "retention.ms": TIMES,
    "segment.bytes": [13, 4096, 2**20, 2**20 + 1, 2**31 - 1, 2**31],
    "segment.index.bytes": [3, 4, 2**20],
    "segment.jitter.ms": TIMES,
    "segment.ms": TIMES,
    "unclean.leader.election.enable": ["true", "false"],
    "message.format.version": ["3.0"],
    "no.such.setting": [1],
}
GROUP_SETTINGS = {"consumer.session.timeout.ms": [50_000, 60_000, 0], "consumer.heartbeat.interval.ms": [5000, 15_000, -1], "no.such.setting": [1]}


class Part:
    def __init__(self, sequence):
        self.sequence = sequence

    def __getattr__(self, name):
        return getattr(self.sequence, name)

    def steps(self):
        return [getattr(self, name) for name in sorted(dir(type(self))) if name.startswith("step_")]


class Topics(Part):
    """Creating, growing and deleting topics, and their metadata."""

    def __init__(self, sequence):
        super().__init__(sequence)
        self.ids, self.counts = {}, {}

    def name(self):
        own = self.prefix
        missing_or_odd = [own + "none"] * 6 + ["", ".", "..", own + "a b", own + "é", own + "A", own + "x.y", own + "x_y", own.ljust(249, "n"), own.ljust(250, "n")]
        return self.usually(own + self.pick("a", "a", "b"), *missing_or_odd, probability=0.12)

    def any_name(self):
        return self.pick(self.name(), self.name(), self.prefix + "c")

    def id_of(self, name):
        return self.ids.get(name) or hashlib.md5(name.encode()).hexdigest()

    def partition(self):
        return self.usually(self.pick(0, 0, 0, 1), 2, 7, -1)

    def partitions(self, make=lambda name, partition: partition, topic="Name", field="Partitions"):
        """A list of topics with their partitions, as many requests have it."""
        return [
            {topic: name, "TopicId": self.id_of(name), field: [make(name, it) for it in self.some(self.partition) or [0]]} for name in self.some(self.name)
        ]

    def refresh(self, _=None):
        """Gives names to the ids of new topics."""
        self.await_controller()
        topics = [it for it in self.look("Metadata", Topics=None)["Topics"] if it["Name"].startswith(self.prefix)]
        self.counts = {it["Name"]: len(it["Partitions"]) for it in topics}
        for topic in sorted(topics, key=lambda it: it["Name"]):
            if topic["TopicId"] not in self.names:
                self.ids[topic["Name"]] = topic["TopicId"]
                self.names[topic["TopicId"]] = f"id of {self.normalize(None, '', topic['Name'])}"

    def create(self, name):
        configs = self.settings.draw(RECORD_SETTINGS, oddness=0) if self.chance(0.3) else []
        self.ask("CreateTopics", learn=self.refresh, Topics=[{"Name": name, "NumPartitions": 2, "ReplicationFactor": 1, "Configs": configs}])

    def assignment(self):
        return self.usually([0], [], [0, 0], [5], [0, 5], probability=0.3)

    def step_create(self):
        def draw():
            topic = {"Name": self.any_name(), "NumPartitions": self.usually(self.pick(1, 3, -1), 0, -2), "ReplicationFactor": self.usually(self.pick(1, -1), 0, 3, -2)}
            if self.chance(0.2):
                topic["Assignments"] = [{"PartitionIndex": it, "BrokerIds": self.assignment()} for it in self.usually([0, 1], [1], [0, 0], probability=0.3)]
                topic |= self.usually({"NumPartitions": -1, "ReplicationFactor": -1}, {})
            return topic

        self.ask("CreateTopics", learn=self.refresh, Topics=self.some(draw, repeats=True), validateOnly=self.chance(0.2))

    def step_delete(self):
        names = self.some(self.any_name, repeats=self.chance(0.2))
        by_id = lambda name: {"TopicId": self.id_of(name)}
        states = [self.usually(self.pick({"Name": it}, by_id(it)), {}, {"Name": it, **by_id(it)}) for it in names]
        self.ask("DeleteTopics", learn=self.refresh, TopicNames=names, Topics=states, TimeoutMs=30_000)

    def step_add_partitions(self):
        def draw():
            assignments = self.usually(None, [], [{"BrokerIds": self.assignment()}], probability=0.3)
            return {"Name": self.any_name(), "Count": self.pick(3, 3, 4, 5, 2, 0, -1), "Assignments": assignments}

        self.ask("CreatePartitions", learn=self.refresh, Topics=self.some(draw, repeats=True), TimeoutMs=30_000, ValidateOnly=self.chance(0.2))

    def step_metadata(self):
        version, names = self.version("Metadata"), self.some(self.any_name, repeats=True)
        is_by_id = self.chance(0.3) and version >= 10
        topics = [{"Name": None, "TopicId": self.id_of(it)} if is_by_id else {"Name": it} for it in names]

        def learn(response):
            # Kafka creates a missing topic after its response.
            for topic in response.get("Topics", []) if creates else []:
                if topic["ErrorCode"] == 3:
                    wait_until("the topic exists", lambda: self.refresh() or topic["Name"] in self.counts)
            self.refresh()

        creates = self.chance(0.2) or version < 4
        if creates:
            # Kafka drops one of these two without an answer, at a time that cannot be seen.
            topics = [it for it in topics if it["Name"] not in (self.prefix + "x.y", self.prefix + "x_y")]
        self.ask(
            "Metadata", version, learn=learn, Topics=self.usually(topics, None, probability=0.15), AllowAutoTopicCreation=creates,
            IncludeClusterAuthorizedOperations=self.chance(0.3), IncludeTopicAuthorizedOperations=self.chance(0.3),
        )

    def step_describe_partitions(self):
        names = self.some(self.any_name) or [self.name()]
        cursor = self.usually(None, {"TopicName": self.pick(*names, self.name()), "PartitionIndex": self.partition()}, probability=0.4)
        self.ask("DescribeTopicPartitions", Topics=[{"Name": it} for it in names], ResponsePartitionLimit=self.pick(2000, 1, 2, 3, 0), Cursor=cursor)


class Settings(Part):
    """The settings of topics, groups and brokers, in any order."""

    def draw(self, choices, oddness=0.06):
        def draw_one():
            name = self.pick(*choices)
            value = str(self.pick(*choices[name]))
            return {"Name": name, "Value": self.usually(value, None, "", "many", f" {value} ", probability=oddness)}

        return self.some(draw_one, repeats=True) if oddness else list({it["Name"]: it for it in self.some(draw_one)}.values())

    def resource(self):
        """A resource, and the settings that it may get."""
        kind, name, choices = self.usually(
            (TOPIC, self.prefix + "s", SETTINGS), (TOPIC, self.topics.name(), RECORD_SETTINGS), (TOPIC, self.topics.name(), RECORD_SETTINGS),
            (GROUP, self.prefix + "settings", GROUP_SETTINGS), (TOPIC, self.prefix + "none", SETTINGS), (99, "x", SETTINGS), probability=0.3,
        )
        return {"ResourceType": kind, "ResourceName": name}, choices

    def describe(self, resources):
        self.ask("DescribeConfigs", Resources=resources, IncludeSynonyms=self.chance(0.2), IncludeDocumentation=self.chance(0.2))

    def step_create(self):
        name = self.prefix + "s"
        if name in self.topics.counts:
            self.ask("DeleteTopics", 5, learn=self.topics.refresh, TopicNames=[name], TimeoutMs=30_000)
        topic = {"Name": name, "NumPartitions": 1, "ReplicationFactor": 1}
        created = self.ask("CreateTopics", learn=self.topics.refresh, Topics=[{**topic, "Configs": self.draw(SETTINGS)}], validateOnly=self.chance(0.1))
        if name not in self.topics.counts and "Topics" in created:
            self.ask("CreateTopics", 4, learn=self.topics.refresh, Topics=[topic])

    def alter(self, request):
        resource, choices = self.resource()
        configs = [{**it, "ConfigOperation": self.usually(self.pick(SET, SET, SET, DELETE), APPEND, SUBTRACT, APPEND, SUBTRACT, 9, probability=0.15)} for it in self.draw(choices)]
        # Kafka never responds to AlterConfigs with a resource that is named twice.
        resources = [{**resource, "Configs": configs}] * self.usually(1, 1 if request == "AlterConfigs" else 2, probability=0.02)
        self.ask(request, learn=lambda _: self.await_controller(), Resources=resources, ValidateOnly=self.chance(0.1))
        if configs:
            self.describe([{**resource, "ConfigurationKeys": [it["Name"] for it in configs]}])

    def step_replace(self):
        self.alter("AlterConfigs")

    def step_change(self):
        self.alter("IncrementalAlterConfigs")

    step_change_again = step_change_once_more = step_change

    def step_describe(self):
        resource, choices = self.resource()
        broker = {"ResourceType": BROKER, "ResourceName": self.pick("0", "0", "", "5", "x"), "ConfigurationKeys": ["num.partitions", "node.id", "message.max.bytes"]}
        keys = self.some(lambda: self.pick(*choices)) or None
        self.describe([self.usually({**resource, "ConfigurationKeys": self.usually(keys, None, probability=0.3)}, broker, probability=0.2)])


class Producer:
    def __init__(self, transactional_id):
        self.transactional_id, self.id, self.epoch, self.sequences = transactional_id, -1, -1, {}


class Records(Part):
    """Plain and idempotent producers, fetches, and offsets in logs."""

    def __init__(self, sequence):
        super().__init__(sequence)
        self.idempotent = Producer(None)

    def init(self, producer, **message):
        def learn(response):
            if not error_codes(response):
                producer.id, producer.epoch, producer.sequences = response["ProducerId"], response["ProducerEpoch"], {}
                self.names.setdefault(producer.id, f"producer {sum(isinstance(it, int) for it in self.names)}")

        self.ask("InitProducerId", learn=learn, **{"TransactionalId": producer.transactional_id, "TransactionTimeoutMs": 600_000, **message})

    def batch(self, producer=(-1, -1, -1), attributes=0):
        def record():
            time = self.start + self.usually(self.pick(0, 100, 200, 300, 400), 2 * HOUR, 5 - self.start, -1 - self.start, probability=0.04)
            return time, self.usually(b"key", None, b""), self.usually(b"value", None, b"", b"large" * 60)

        # A time of 1970 beside one of today would make the bytes of the records depend on the day.
        records = [record(), record()]
        records[1] = records[1] if min(records[0][0], records[1][0]) >= self.start else (records[0][0], *records[1][1:])
        return encode_batch(records, producer, attributes | self.usually(0, GZIP, probability=0.2))

    def produce(self, topics, transactional_id=None, acks=-1):
        version = self.usually(self.version("Produce", 3), 0, 1, 2, probability=0.01)
        message = {"TransactionalId": transactional_id, "Acks": acks, "TimeoutMs": 30_000, "TopicData": topics}
        response = self.ask("Produce", version, **message)
        # This waits until consumers see the records, which annals syncs first.
        self.look("ListOffsets", ReplicaId=-1, Topics=[{"Name": it["Name"], "Partitions": [{"PartitionIndex": data["Index"], "Timestamp": -1} for data in it["PartitionData"]]} for it in topics])
        return response

    def step_produce(self):
        def draw(_, partition):
            batch = self.batch()
            return {"Index": partition, "Records": self.usually(batch, batch[:-1] + b"!", batch[:-3], batch * 2, b"", probability=0.05)}

        self.produce(self.topics.partitions(draw, field="PartitionData"), acks=self.usually(self.pick(-1, 1), 2))

    step_produce_again = step_produce

    def produce_numbered(self, producer, name, partition, attributes=0):
        expected = producer.sequences.get((name, partition), 0)
        sequence = self.usually(expected, max(expected - 2, 0), max(expected - 2, 0), expected + 2, probability=0.15)
        epoch = self.usually(producer.epoch, producer.epoch + 1, max(producer.epoch - 1, 0), probability=0.05)
        data = {"Index": partition, "Records": self.batch((producer.id, epoch, sequence), attributes)}
        if not error_codes(self.produce([{"Name": name, "PartitionData": [data]}], producer.transactional_id)) and epoch == producer.epoch:
            producer.sequences[name, partition] = max(expected, sequence + 2)

    def step_produce_idempotent(self):
        producer = self.idempotent
        if producer.id < 0 or self.chance(0.1):
            self.init(producer, **self.pick({}, {"ProducerId": producer.id, "ProducerEpoch": producer.epoch}))
        self.produce_numbered(producer, self.topics.name(), self.topics.partition())

    def step_fetch(self):
        def draw(_, partition):
            offset, size = self.usually(self.pick(0, 0, 0, 1, 2, 3), -1, 1000), self.usually(1 << 20, 1, 0)
            return {"Partition": partition, "FetchOffset": offset, "PartitionMaxBytes": size, "CurrentLeaderEpoch": self.usually(self.pick(-1, 0), 3)}

        session = self.usually((0, -1), (0, 0), (77, 1), (77, -1), (0, 5))
        self.ask(
            "Fetch", ReplicaId=-1, MaxBytes=self.usually(1 << 20, 1), IsolationLevel=self.pick(0, 1), SessionId=session[0], SessionEpoch=session[1],
            Topics=self.topics.partitions(draw, "Topic"),
        )

    def step_list_offsets(self):
        def draw(_, partition):
            time = self.pick(-1, -1, -2, -3, self.pick(-4, -5, -6, -77), 0, self.start + 150, self.start + 400, self.start + 3 * HOUR)
            return {"PartitionIndex": partition, "Timestamp": time, "CurrentLeaderEpoch": self.usually(self.pick(-1, 0), 3)}

        self.ask("ListOffsets", ReplicaId=-1, IsolationLevel=self.pick(0, 1), Topics=self.topics.partitions(draw), TimeoutMs=30_000)

    def step_others(self):
        def of_epoch(_, partition):
            return {"Partition": partition, "CurrentLeaderEpoch": self.usually(self.pick(-1, 0), 3), "LeaderEpoch": self.usually(0, -1, 3, probability=0.3)}

        def deletion(_, partition):
            return {"PartitionIndex": partition, "Offset": self.pick(0, 1, 2, 3, -1, -2, 1000)}

        self.pick(
            lambda: self.ask("OffsetForLeaderEpoch", ReplicaId=-1, Topics=self.topics.partitions(of_epoch, "Topic")),
            lambda: self.ask("DeleteRecords", Topics=self.topics.partitions(deletion), TimeoutMs=30_000),
            lambda: self.ask("DescribeProducers", Topics=self.topics.partitions(field="PartitionIndexes")),
        )()


class Member:
    def __init__(self, name):
        self.name, self.id, self.instance = name, "", None
        # Its generation, or its epoch in KIP-848.
        self.generation = -1
        self.request, self.protocol, self.is_leader, self.owned = {}, "range", False, []


def text(value):
    return struct.pack(">h", len(value.encode())) + value.encode()


class Groups(Part):
    """Offsets and the administration of groups. `Classic` and `Consumers` have the members."""

    def name(self):
        usual = self.pick(*[it.group for it in (self.classic, self.consumers) if it.is_used], self.prefix + "offsets")
        return self.usually(usual, self.prefix + "none", self.prefix + "none", self.prefix + "g é/", "", probability=0.1)

    def sender(self, group):
        """The fields by which a request names a member."""
        member = self.pick(*(self.consumers if group == self.consumers.group else self.classic).members)
        if group not in (self.classic.group, self.consumers.group) or not member.id:
            member = Member("outsider")
        generation = self.usually(member.generation, 1000, -1, probability=0.12)
        return {
            "MemberId": self.usually(member.id, "nobody", ""), "GroupInstanceId": self.usually(member.instance, None, "i1", "i9"),
            "GenerationId": generation, "GenerationIdOrMemberEpoch": generation,
        }

    def offsets(self):
        def draw(_, partition):
            return {
                "PartitionIndex": partition, "CommittedOffset": self.usually(self.pick(0, 1, 2, 1000), -1, -5, probability=0.02),
                "CommittedLeaderEpoch": self.usually(-1, 0, 7, probability=0.3), "CommittedMetadata": self.usually("", None, "note", "é", "m" * 4097, probability=0.3),
            }

        return self.topics.partitions(draw)

    def step_commit(self):
        group = self.name()
        self.ask("OffsetCommit", GroupId=group, **self.sender(group), Topics=self.offsets())

    step_commit_again = step_commit

    def step_fetch_offsets(self):
        topics = lambda: self.usually(self.topics.partitions(field="PartitionIndexes"), None, probability=0.3)
        groups = [{"GroupId": it, "Topics": topics()} for it in self.some(self.name)]
        self.ask("OffsetFetch", GroupId=self.name(), Topics=topics(), Groups=groups, RequireStable=self.chance(0.5))

    def step_describe(self):
        names, bits = self.some(self.name), self.chance(0.3)
        states = self.some(lambda: self.pick("Stable", "empty", "PreparingRebalance", "Dead", "odd")) if self.chance(0.3) else []
        types = self.some(lambda: self.pick("classic", "Consumer", "share", "odd")) if self.chance(0.3) else []
        self.pick(
            lambda: self.ask("DescribeGroups", Groups=names, IncludeAuthorizedOperations=bits),
            lambda: self.ask("ConsumerGroupDescribe", GroupIds=names, IncludeAuthorizedOperations=bits),
            lambda: self.ask("ListGroups", StatesFilter=states, TypesFilter=types),
        )()

    def step_delete(self):
        if self.chance(0.5):
            self.ask("DeleteGroups", GroupsNames=self.some(self.name))
        else:
            self.ask("OffsetDelete", GroupId=self.name(), Topics=self.topics.partitions(lambda _, it: {"PartitionIndex": it}))


class Classic(Part):
    """The members of a group with the classic protocol.

    JoinGroup and SyncGroup wait for other members. So that no result depends on timing, only one
    member waits from one step to the next, and only when the state of the group shows that it does."""

    def __init__(self, sequence):
        super().__init__(sequence)
        self.group, self.is_used = self.prefix + "classic", False
        self.members = [Member(f"m{number}") for number in range(3)]
        # The member that has begun the rebalance, and the function that receives its response.
        self.waiting = None

    def described(self):
        return self.look("DescribeGroups", Groups=[self.group])["Groups"][0]

    def send_join(self, member, version=None, **changes):
        """Returns the function that receives the response, and the one that writes down that there is none yet."""
        request = {**member.request, "MemberId": member.id, **changes}
        version = self.version("JoinGroup", 5 if request["GroupInstanceId"] else 0) if version is None else version
        receive = self.send("JoinGroup", version, member.name, **request)

        def learn(response):
            if response.get("ErrorCode") in (0, MEMBER_ID_REQUIRED):
                member.id, member.instance, member.request = response["MemberId"], request["GroupInstanceId"], request
                member.generation, member.protocol = response["GenerationId"], response["ProtocolName"]
                # A static leader that returns is told that another one leads.
                member.is_leader = response["Leader"] not in [it.id for it in self.members if it is not member]

        return partial(receive, learn), receive.note_waiting

    def finish_round(self):
        """All members join, and get their responses."""
        group, (first, receive_first) = self.described(), self.waiting or (None, None)
        ids = [it["MemberId"] for it in group["Members"]] if group["GroupState"] == "PreparingRebalance" else []
        receivers = [self.send_join(it)[0] for it in self.members if it.id in ids and it is not first]
        self.waiting = None
        for receive in [receive_first] * bool(first) + receivers:
            receive()

    def step_join(self):
        if self.waiting or self.described()["GroupState"] == "PreparingRebalance":
            return self.finish_round()
        member = self.pick(*self.members)
        is_known = any(it["MemberId"] == member.id for it in self.described()["Members"])
        # A static member that has restarted has forgotten its id.
        restarts = is_known and member.instance and self.chance(0.4)
        member_id = "" if not is_known and not self.chance(0.05) or restarts else member.id
        topics = [self.prefix + it for it in self.pick("a", "a", "ab")]
        subscription = struct.pack(">hi", 0, len(topics)) + b"".join(map(text, topics)) + struct.pack(">i", -1)
        request = {
            "GroupId": self.usually(self.group, "", probability=0.02), "SessionTimeoutMs": self.usually(600_000, 1, 2_000_000, probability=0.04),
            "RebalanceTimeoutMs": 600_000, "ProtocolType": self.usually("consumer", "connect", "", probability=0.05),
            "GroupInstanceId": member.instance if is_known else self.usually(None, "i" + member.name[1:], probability=0.25),
            "Protocols": [{"Name": it, "Metadata": subscription} for it in self.usually(["range"], ["sticky", "range"], ["range", "sticky"], ["other"], [], probability=0.25)],
        }
        version = self.version("JoinGroup", 5 if request["GroupInstanceId"] else 0)
        while True:
            receive, note_waiting = self.send_join(member, version, **request, MemberId=member_id)
            connection = self.connection(member.name)

            def waits_for_others():
                group = self.described()
                return group["GroupState"] == "PreparingRebalance" and len(group["Members"]) > 1

            wait_until("the member is answered or waits", lambda: connection.has_response(0.005) or waits_for_others())
            if waits_for_others():
                self.waiting = member, receive
                return note_waiting()
            if receive().get("ErrorCode") != MEMBER_ID_REQUIRED:
                return
            member_id = member.id

    step_join_again = step_join

    def send_sync(self, member, **changes):
        share = struct.pack(">hi", 0, 1) + text(self.prefix + "a") + struct.pack(">i", 1)
        shares = [{"MemberId": it.id, "Assignment": share + struct.pack(">ii", number, -1)} for number, it in enumerate(self.members) if it.id and self.chance(0.9)]
        request = {"GroupId": self.group, "MemberId": member.id, "GroupInstanceId": member.instance, "GenerationId": member.generation}
        protocol = {"ProtocolType": member.request.get("ProtocolType", "consumer"), "ProtocolName": member.protocol}
        return self.send("SyncGroup", None, member.name, **{**request, **protocol, "Assignments": shares * member.is_leader, **changes})

    def step_sync(self):
        if self.waiting:
            self.finish_round()
        group = self.described()
        ids = [it["MemberId"] for it in group["Members"]]
        leader = next((it for it in self.members if it.is_leader and it.id in ids), None)
        member = self.pick(*[it for it in self.members if it.id] or self.members)
        changes = self.usually({}, {"GenerationId": 1000}, {"MemberId": "nobody"}, {"ProtocolName": "other"}, {"ProtocolType": "other"}, {"GroupId": self.prefix + "none"}, probability=0.2)
        receive = self.send_sync(member, **changes)
        if group["GroupState"] == "CompletingRebalance" and leader not in (None, member):
            self.send_sync(leader)()
        receive()

    step_sync_again = step_sync

    def step_heartbeat(self):
        group = self.usually(self.group, self.groups.name())
        self.ask("Heartbeat", GroupId=group, **self.groups.sender(group))

    def step_leave(self):
        if self.waiting:
            return self.finish_round()
        group = self.usually(self.group, self.prefix + "none", self.prefix + "offsets", "")
        members = self.some(lambda: self.groups.sender(self.group))
        # With two members left, a broker could choose either as the next leader.
        if len(self.described()["Members"]) == 3:
            leaders = [it for it in self.members if it.is_leader]
            members = [it for it in members if all(it["MemberId"] != leader.id and it["GroupInstanceId"] != (leader.instance or "") for leader in leaders)]
        self.ask("LeaveGroup", GroupId=group, MemberId=members[0]["MemberId"] if members else "", Members=members)


class Consumers(Part):
    """The members of a group with the protocol of KIP-848."""

    def __init__(self, sequence):
        super().__init__(sequence)
        self.group, self.is_used = self.prefix + "consumers", False
        self.members = [Member(f"c{number}") for number in range(3)]

    def learn(self, member, response):
        if response.get("ErrorCode") == 0:
            member.generation = response["MemberEpoch"]
            if response["Assignment"] is not None:
                member.owned = response["Assignment"]["TopicPartitions"]

    def settle(self):
        """Lets all members send heartbeats until the group is stable, and writes down what they have together."""
        active = [it for it in self.members if it.generation > 0]

        def is_stable():
            before = [it.owned for it in active]
            for member in active:
                request = {"GroupId": self.group, "MemberId": member.id, "MemberEpoch": member.generation, "TopicPartitions": member.owned}
                self.learn(member, self.look("ConsumerGroupHeartbeat", **request))
            return before == [it.owned for it in active]

        # The epochs cannot tell, because Kafka may raise them with each heartbeat.
        wait_until("the group is stable", lambda: all(is_stable() for _ in range(3)))
        # A static member that is away keeps its partitions, whichever they are.
        if not any(it.generation == -2 for it in self.members):
            owned = [[self.names.get(it["TopicId"]), number] for member in active for it in member.owned for number in it["Partitions"]]
            self.note("partitions of all members", 0, {}, {"Owned": [f"{topic} {number}" for topic, number in owned]})

    def heartbeat(self, member, request):
        odd = {"GroupId": ""}, {"GroupId": self.prefix + "none", "MemberEpoch": 1}, {"MemberEpoch": -3}, {"MemberEpoch": 1000}, {"MemberId": "nobody", "MemberEpoch": 1}
        odd += {"RackId": ""}, {"InstanceId": ""}, {"ServerAssignor": "odd"}, {"SubscribedTopicRegex": "("}
        request = {"GroupId": self.group, "MemberId": member.id, "InstanceId": member.instance, **request, **self.usually({}, *odd, probability=0.2)}
        self.ask("ConsumerGroupHeartbeat", learn=lambda response: self.learn(member, response), **request)
        self.settle()

    def subscription(self):
        return {"SubscribedTopicNames": self.some(lambda: self.prefix + self.pick("a", "a", "b", "none"))}

    def step_join(self):
        member = self.pick(*self.members)
        member.id = f"{self.prefix}{member.name}"
        if member.generation == -1:
            member.instance = self.usually(None, "i" + member.name[1:], probability=0.25)
        request = {"MemberEpoch": 0, "RebalanceTimeoutMs": 600_000, "TopicPartitions": [], "ServerAssignor": self.pick(None, None, "uniform", "range"), **self.subscription()}
        if member.instance and member.generation > 0 and self.chance(0.9):
            self.heartbeat(member, {"MemberEpoch": -2})
        self.heartbeat(member, request | self.usually({}, {"RebalanceTimeoutMs": -1}, {"SubscribedTopicNames": None}, {"TopicPartitions": None}, {"RackId": "rack"}))

    step_join_again = step_join

    def step_heartbeat(self):
        if members := [it for it in self.members if it.generation > 0]:
            member = self.pick(*members)
            self.heartbeat(member, {"MemberEpoch": member.generation, **self.pick({}, self.subscription())})

    def step_leave(self):
        member = self.pick(*self.members)
        member.id = f"{self.prefix}{member.name}"
        self.heartbeat(member, {"MemberEpoch": self.usually(-2 if member.instance else -1, -1, -2, probability=0.3)})


class Transactions(Part):
    """Two transactional ids. One of them has two producers, which fence each other."""

    def __init__(self, sequence):
        super().__init__(sequence)
        self.producers = [Producer(self.prefix + name) for name in ("t1", "t1", "t2")]

    def await_markers(self, _=None):
        def are_written():
            states = self.look("DescribeTransactions", TransactionalIds=[self.prefix + "t1", self.prefix + "t2"])["TransactionStates"]
            return not any(it["TransactionState"].startswith("Prepare") for it in states)

        wait_until("the markers are written", are_written)

    def init(self, producer):
        odd = {"TransactionalId": ""}, {"TransactionTimeoutMs": 0}, {"TransactionTimeoutMs": 24 * HOUR}, {"ProducerId": producer.id}
        resumed = {"ProducerId": producer.id, "ProducerEpoch": producer.epoch}
        self.records.init(producer, **self.usually(self.pick({}, {}, resumed), *odd))
        self.await_markers()

    def producer(self):
        """One that has an id, and the fields by which a request names it."""
        producer = self.producers[self.pick(0, 0, 0, 0, 0, 1, 2, 2)]
        if producer.id < 0:
            self.records.init(producer)
            self.await_markers()
        fields = {"TransactionalId": producer.transactional_id, "ProducerId": producer.id, "ProducerEpoch": producer.epoch}
        odd = {"TransactionalId": self.prefix + "none"}, {"TransactionalId": ""}, {"ProducerId": 2**52}, {"ProducerEpoch": producer.epoch + 5}
        return producer, fields | self.usually({}, *odd)

    def step_init(self):
        self.init(self.pick(*self.producers))

    def step_write(self):
        producer, fields = self.producer()
        topics = self.topics.partitions()
        if self.chance(0.9):
            self.ask("AddPartitionsToTxn", V3AndBelowTopics=topics, **{"V3AndBelow" + name: value for name, value in fields.items()})
        for topic in topics:
            for partition in topic["Partitions"]:
                self.records.produce_numbered(producer, topic["Name"], partition, self.usually(TRANSACTIONAL, 0, probability=0.02))

    step_write_again = step_write

    def step_offsets(self):
        (_, fields), group = self.producer(), self.groups.name()
        if self.chance(0.95):
            self.ask("AddOffsetsToTxn", **fields, GroupId=group)
        self.ask("TxnOffsetCommit", **fields, GroupId=group, **self.groups.sender(group), Topics=self.groups.offsets())

    def step_end(self):
        self.ask("EndTxn", learn=self.await_markers, **self.producer()[1], Committed=self.chance(0.6))

    step_end_again = step_end

    def step_describe(self):
        if self.chance(0.5):
            self.ask("DescribeTransactions", TransactionalIds=self.some(lambda: self.usually(self.prefix + self.pick("t1", "t2", "none"), "")))
            return
        states = self.some(lambda: self.pick("Ongoing", "Empty", "CompleteCommit", "CompleteAbort", "Dead", "ongoing")) if self.chance(0.4) else []
        self.ask(
            "ListTransactions", StateFilters=states, ProducerIdFilters=self.usually([], [self.producers[0].id], probability=0.3),
            DurationFilter=self.usually(-1, HOUR, probability=0.2), TransactionalIdPattern=self.usually(None, "", ".*t1", "t1", "(", probability=0.4),
        )


class Security(Part):
    """Access control lists and users. The client itself may do everything."""

    def entry(self):
        return {
            "ResourceType": self.usually(self.pick(2, 2, 3, 5), 0, 1, 4, 6, 7, 99), "ResourceName": self.usually(self.prefix + self.pick("x", "xy"), "", probability=0.03),
            "ResourcePatternType": self.usually(self.pick(3, 4), 0, 1, 2, probability=0.05), "Principal": self.usually(f"User:{self.prefix}u", f"{self.prefix}u", probability=0.04),
            "Host": self.usually("*", "10.0.0.1", "", probability=0.2), "Operation": self.usually(self.pick(2, 3, 4), *range(16), probability=0.15),
            "PermissionType": self.usually(self.pick(2, 3), 0, 1, probability=0.04),
        }

    def filter(self):
        entry = self.entry()
        either = lambda field, anything: self.pick(anything, anything, entry[field])
        return {
            "ResourceTypeFilter": either("ResourceType", 1), "ResourceNameFilter": either("ResourceName", None), "PatternTypeFilter": self.pick(1, 2, entry["ResourcePatternType"]),
            "PrincipalFilter": entry["Principal"], "HostFilter": either("Host", None), "Operation": either("Operation", 1), "PermissionType": either("PermissionType", 1),
        }

    def change(self, request, **message):
        self.ask(request, learn=lambda _: self.await_controller(), **message)

    def step_create_entries(self):
        self.change("CreateAcls", Creations=self.some(self.entry, repeats=True))

    def step_describe_entries(self):
        self.ask("DescribeAcls", **self.filter())

    def step_delete_entries(self):
        self.change("DeleteAcls", Filters=self.some(self.filter))

    def user(self):
        return self.usually(self.prefix + self.pick("u", "v"), "")

    def step_change_users(self):
        credential = lambda: {"Name": self.user(), "Mechanism": self.usually(self.pick(1, 2), 0, 9)}
        secret = lambda: {"Iterations": self.usually(4096, 1, 16_384, 20_000, -1, probability=0.15), "Salt": b"salt", "SaltedPassword": b"p" * 32}
        deletions = self.some(credential) if self.chance(0.4) else []
        self.change("AlterUserScramCredentials", Deletions=deletions, Upsertions=self.some(lambda: credential() | secret()) if self.chance(0.8) else [])

    def step_describe_users(self):
        self.ask("DescribeUserScramCredentials", Users=self.usually([{"Name": it} for it in self.some(self.user, repeats=True)], None, probability=0.2))


class Brokers(Part):
    """The requests about brokers, and those for what annals lacks."""

    def step_any(self):
        topics, pick = self.topics, self.pick
        directory = lambda: self.usually(self.look("DescribeLogDirs", Topics=[])["Results"][0]["LogDir"], "/none", probability=0.3)
        reassignment = lambda _, partition: {"PartitionIndex": partition, "Replicas": pick(None, topics.assignment())}
        user = [{"EntityType": "user", "EntityName": self.prefix + "u"}]
        requests = {
            "ApiVersions": lambda: {"ClientSoftwareName": self.usually("name", "", "a b", probability=0.3), "ClientSoftwareVersion": "1.0"},
            "FindCoordinator": lambda: {"Key": self.groups.name(), "CoordinatorKeys": self.some(self.groups.name), "KeyType": self.usually(pick(0, 1), 2, 9, probability=0.2)},
            "DescribeCluster": lambda: {"IncludeClusterAuthorizedOperations": self.chance(0.5), "EndpointType": self.usually(1, 2, 0, probability=0.3), "IncludeFencedBrokers": self.chance(0.5)},
            "DescribeLogDirs": lambda: {"Topics": self.usually(topics.partitions(topic="Topic"), None, probability=0.3)},
            "AlterReplicaLogDirs": lambda: {"Dirs": [{"Path": directory(), "Topics": topics.partitions()}]},
            "ElectLeaders": lambda: {"ElectionType": self.usually(pick(0, 1), 9), "TopicPartitions": topics.partitions(topic="Topic")},
            "AlterPartitionReassignments": lambda: {"Topics": topics.partitions(reassignment), "AllowReplicationFactorChange": self.chance(0.7)},
            "ListPartitionReassignments": lambda: {"Topics": pick(None, topics.partitions(field="PartitionIndexes"))},
            "DescribeQuorum": lambda: {"Topics": [{"TopicName": self.usually("__cluster_metadata", topics.name(), probability=0.3), "Partitions": [{"PartitionIndex": self.usually(0, 1)}]}]},
            "SaslHandshake": lambda: {"Mechanism": pick("PLAIN", "odd")},
            "SaslAuthenticate": lambda: {"AuthBytes": b"\0alice\0secret"},
            "CreateDelegationToken": lambda: {"OwnerPrincipalType": None, "OwnerPrincipalName": None, "MaxLifetimeMs": -1},
            "RenewDelegationToken": lambda: {"Hmac": b"x"},
            "ExpireDelegationToken": lambda: {"Hmac": b"x"},
            "DescribeDelegationToken": lambda: {"Owners": None},
            "DescribeClientQuotas": lambda: {"Components": [{"EntityType": self.usually("user", "odd", probability=0.2), "MatchType": 0, "Match": self.prefix + "u"}]},
            "AlterClientQuotas": lambda: {"Entries": [{"Entity": user, "Ops": [{"Key": "producer_byte_rate", "Value": 1000, "Remove": self.chance(0.5)}]}], "ValidateOnly": True},
            "UpdateFeatures": lambda: {"FeatureUpdates": [{"Feature": "no.such.feature", "MaxVersionLevel": 1}]},
        }
        request = pick(*requests)
        self.ask(request, **requests[request]())
        # A broker may close the connection after a login that it has not asked for.
        self.connection().close()

    step_another = step_one_more = step_any


# The parts that a sequence draws its steps from. One that is named twice is drawn twice as often.
THEMES = [
    ["topics"], ["settings"], ["settings"], ["records"], ["records", "records", "topics"], ["classic", "classic", "groups"], ["classic", "groups"],
    ["consumers", "groups"], ["transactions", "transactions", "records"], ["transactions", "groups"], ["security", "brokers"], ["brokers"],
    ["topics", "settings", "records", "groups", "classic", "consumers", "transactions", "security", "brokers"],
]


class Sequence(Client):
    def __init__(self, *arguments, is_kafka):
        super().__init__(*arguments)
        self.is_kafka, self.barrier_count = is_kafka, 0
        for part in Topics, Settings, Records, Groups, Classic, Consumers, Transactions, Security, Brokers:
            setattr(self, part.__name__.lower(), part(self))

    def await_controller(self):
        """Kafka's broker learns of a change after its controller has responded. annals needs no such wait."""
        resource = {"ResourceType": GROUP, "ResourceName": self.prefix + "barrier"}
        name = "consumer.session.timeout.ms"
        # The broker shows a change before it has acted on it. It has when it shows the next one.
        for _ in range(2 * self.is_kafka):
            self.barrier_count += 1
            value = str(45_000 + self.barrier_count)
            self.look("IncrementalAlterConfigs", Resources=[{**resource, "Configs": [{"Name": name, "Value": value}]}])
            shown = lambda: self.look("DescribeConfigs", Resources=[{**resource, "ConfigurationKeys": [name]}])["Results"][0]["Configs"]
            wait_until("the broker knows the change", lambda: shown()[0]["Value"] == value)

    def run(self):
        theme = THEMES[self.seed % len(THEMES)]
        self.classic.is_used, self.consumers.is_used = "classic" in theme, "consumers" in theme
        try:
            for name in "ab":
                self.topics.create(self.prefix + name)
            if "settings" in theme:
                self.settings.step_create()
            for number in range(1, STEP_COUNT + 1):
                self.begin_step(number)
                self.pick(*getattr(self, self.pick(*theme)).steps())()
                if "consumers" in theme and "topics" in theme:
                    self.consumers.settle()
        finally:
            self.clean_up()

    def clean_up(self):
        """Otherwise the responses that list everything would grow with each sequence."""
        self.close()
        members = self.classic.described()["Members"]
        self.look("LeaveGroup", GroupId=self.classic.group, Members=members)
        for member in self.consumers.members:
            self.look("ConsumerGroupHeartbeat", GroupId=self.consumers.group, MemberId=member.id, MemberEpoch=-1)
        self.look("DeleteGroups", GroupsNames=[self.classic.group, self.consumers.group, *(self.prefix + it for it in ("offsets", "none", "g é/"))])
        self.look("DeleteTopics", Topics=[{"Name": it} for it in self.topics.ids], TimeoutMs=30_000)
        self.close()

    def await_coordinators(self):
        """Kafka creates the topics of its coordinators when they are first needed."""
        for kind in 0, 1:
            wait_until("there is a coordinator", lambda: not error_codes(self.look("FindCoordinator", KeyType=kind, CoordinatorKeys=list("abcdefgh"))))
        self.close()
