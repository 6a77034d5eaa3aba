"""Checks what clients have sent and read, by the rules of Jepsen's test of Kafka.

The source of the rules is "Jepsen: Redpanda 21.10.1" (Kingsbury, 2022), section 2. Each value is
sent only once. Running this file tests the checker: it has to find each anomaly."""
import collections
import copy
import dataclasses

# `log` names a topic and a partition.
Record = collections.namedtuple("Record", "log offset value")


@dataclasses.dataclass
class Operation:
    """One record of an idempotent producer, or the records of one transaction."""

    producer: str
    values: list
    # "ok" if it was acknowledged or committed, "aborted", or "unknown".
    outcome: str = "unknown"


@dataclasses.dataclass
class History:
    # The operations of each producer are in the order in which it began them.
    operations: list = dataclasses.field(default_factory=list)
    # Where the broker has said that it has stored records, also those that were aborted later.
    acknowledged: list = dataclasses.field(default_factory=list)
    # By consumer: the committed records that it has read, from the start of each log.
    polls: dict = dataclasses.field(default_factory=dict)
    # The committed records of all logs, read after the last fault.
    final: list = dataclasses.field(default_factory=list)
    # The values that a copier with transactions should have written, and those that it has.
    originals: list = dataclasses.field(default_factory=list)
    copies: list = dataclasses.field(default_factory=list)


def anomalies(history):
    """Yields the name of each anomaly, with the records that show it."""
    read = [record for records in history.polls.values() for record in records] + history.final
    by_place, by_value = {}, {}
    for record in dict.fromkeys(history.acknowledged + read):
        if (other := by_place.setdefault((record.log, record.offset), record)) != record:
            yield "inconsistent offsets", (other, record)
        if (other := by_value.setdefault(record.value, record)) != record:
            yield "duplicate", (other, record)

    seen = {record.value for record in read}
    kept = {record.value: record for record in history.final}
    sent = {value for operation in history.operations for value in operation.values}
    for value in seen - sent:
        yield "never sent", by_value[value]
    last_offsets = {}
    for operation in history.operations:
        present = [kept[value] for value in operation.values if value in kept]
        if 0 < len(present) < len(operation.values):
            yield "torn transaction", (operation, present)
        for value in operation.values:
            if operation.outcome == "aborted" and value in seen:
                yield "aborted read", by_value[value]
            elif value not in kept and (operation.outcome == "ok" or value in seen):
                yield "lost", by_value.get(value, value)
        for record in present:
            if record.offset <= last_offsets.get((operation.producer, record.log), -1):
                yield "nonmonotonic send", record
            last_offsets[operation.producer, record.log] = record.offset

    # Markers and aborted records leave gaps, so the final read says which offset follows on which.
    following, last = {}, {}
    for record in sorted(history.final):
        following[record.log, last.get(record.log, -1)] = record.offset
        last[record.log] = record.offset
    for consumer, records in history.polls.items():
        last = {}
        for record in records:
            previous = last.get(record.log, -1)
            if record.offset <= previous:
                yield "nonmonotonic poll", (consumer, previous, record)
            elif record.offset > following.get((record.log, previous), record.offset):
                yield "skip", (consumer, previous, record)
            last[record.log] = record.offset

    counts = collections.Counter(history.copies)
    counts.subtract(history.originals)
    for value, surplus in counts.items():
        if surplus:
            yield "not copied exactly once", (value, surplus)


def test():
    a, b, c, d, aborted = (Record("log", *it) for it in zip((0, 1, 2, 6, 4), "abcdx"))
    operations = [
        Operation("one", ["a"], "ok"),
        Operation("other", ["b", "c"], "unknown"),
        Operation("other", ["x"], "aborted"),
        Operation("one", ["d"], "ok"),
    ]
    good = History(operations, [a, aborted, d], {"reader": [a]}, [a, b, c, d], ["a"], ["a"])
    assert not list(anomalies(good))
    cases = [
        ("inconsistent offsets", lambda it: it.acknowledged.append(Record("log", 1, "y"))),
        ("duplicate", lambda it: it.final.append(d._replace(offset=7))),
        ("never sent", lambda it: it.final.append(Record("log", 7, "y"))),
        ("torn transaction", lambda it: it.final.remove(c)),
        ("aborted read", lambda it: it.final.append(aborted)),
        ("lost", lambda it: it.final.remove(d)),
        ("lost", lambda it: (it.polls["reader"].append(b), it.final.remove(b), it.final.remove(c))),
        ("nonmonotonic send", lambda it: it.operations.reverse()),
        ("nonmonotonic poll", lambda it: it.polls["reader"].append(a)),
        ("skip", lambda it: it.polls["reader"].append(c)),
        ("not copied exactly once", lambda it: it.copies.append("a")),
        ("not copied exactly once", lambda it: it.copies.clear()),
    ]
    for expected, damage in cases:
        damage(history := copy.deepcopy(good))
        found = {name for name, _ in anomalies(history)}
        assert found == {expected}, f"expected {expected}, found {found}"


if __name__ == "__main__":
    test()
