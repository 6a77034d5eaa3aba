#!/usr/bin/env python3
"""Finds the differences between annals and Apache Kafka by random sequences of requests.

    main.py record FILE COUNT ANNALS KAFKA JAR    writes what Kafka answers to COUNT sequences
    main.py replay FILE ANNALS [SEED ...]         compares the answers of annals with those

ANNALS and KAFKA are addresses. annals is only asked which requests and versions it offers. JAR is
Kafka's Java client, which has the layouts of the messages. With seeds, all requests are printed.
The replay fails for each difference that differences.toml does not list."""
import collections
import json
import lzma
import pathlib
import re
import sys
import tomllib
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from protocol import Connection, read_layouts
from sequence import Sequence

API_VERSIONS = 18
MISSING = "missing"
# The fields by which the items of two lists are paired.
KEYS = ("Name", "Topic", "TopicName", "TopicId", "GroupId", "MemberId", "TransactionalId", "User", "Key", "ApiKey", "PartitionIndex", "Index", "Partition", "PartitionId", "ResourceName", "ProducerId")


def record_one(address, protocol, seed):
    transcript = []
    Sequence(address, protocol, seed, transcript.append, is_kafka=True).run()
    return transcript


def offered_versions(address, layouts):
    """By the key of each request."""
    listed = Connection(address, layouts, "compare").ask("ApiVersions", 0)["ApiKeys"]
    return {it["ApiKey"]: [it["MinVersion"], it["MaxVersion"]] for it in listed}


def record(file, count, annals, kafka, jar):
    offered = offered_versions(annals, read_layouts(jar, {API_VERSIONS}))
    layouts = read_layouts(jar, offered)
    versions = {name.removesuffix("Request"): offered[it["key"]] for name, it in layouts.items() if name.endswith("Request")}
    protocol = {"layouts": layouts, "versions": versions}
    Sequence(kafka, protocol, 0, None, is_kafka=True).await_coordinators()
    with ProcessPoolExecutor(6) as pool, lzma.open(file, "wt") as out:
        print(json.dumps(protocol), file=out)
        for transcript in pool.map(partial(record_one, kafka, protocol), range(int(count))):
            print(json.dumps(transcript), file=out)


def differences(path, kafka, annals):
    """Each place where two responses differ, with both values."""
    if isinstance(kafka, dict) and isinstance(annals, dict):
        # The fields beside an error have no meaning.
        errors = [name for name in ("Connection", "ErrorCode", "PartitionErrorCode") if kafka.get(name) or annals.get(name)]
        for name in errors[:1] or {**kafka, **annals}:
            yield from differences(f"{path}.{name}".lstrip("."), kafka.get(name, MISSING), annals.get(name, MISSING))
    elif isinstance(kafka, list) and isinstance(annals, list) and all(isinstance(it, dict) for it in kafka + annals) and not path.endswith("Synonyms"):
        paired = [by_key(path, it) for it in (kafka, annals)]
        for key in {**paired[0], **paired[1]}:
            yield from differences(f"{path}[{key}]", *(it.get(key, MISSING) for it in paired))
    elif kafka != annals:
        yield path, kafka, annals


def by_key(path, items):
    keyed = {}
    for item in items:
        key = next((str(item[name]) for name in KEYS if item.get(name) is not None and not path.endswith("Records")), "")
        if key in keyed and path == "Responses" and "Partitions" in item:
            # A response to Fetch can name a topic again, for its partitions that have errors.
            item = {**item, "Partitions": keyed.pop(key)["Partitions"] + item["Partitions"]}
        while key in keyed:
            key += "'"
        keyed[key] = item
    return keyed


def read_list():
    return tomllib.loads(pathlib.Path(__file__).with_name("differences.toml").read_text())["difference"]


def find_listed(listed, request, sent, line):
    """The index of the entry that covers a difference."""
    for index, entry in enumerate(listed):
        if re.fullmatch(entry["request"], request) and re.search(entry.get("with", ""), sent) and any(re.fullmatch(it, line) for it in entry["answers"]):
            return index


class Diverged(Exception):
    """The two brokers have different states from here on."""


def replay_one(address, protocol, listed, is_verbose, seed, transcript):
    """Returns the requests and versions that were compared, the listed differences that were met, and the others."""
    expected, compared, met, unlisted = iter(json.loads(transcript)), [], [], []

    def compare(entry):
        request, version, sent, response = json.loads(json.dumps(entry))
        *asked, answer = next(expected, [None])
        sent_text = f"v{version} {json.dumps(sent, ensure_ascii=False)}"
        if is_verbose:
            print(f"{request} {sent_text}\n    {json.dumps(response, ensure_ascii=False)}")
        if asked != [request, version, sent]:
            unlisted.append((request, "the recording has another request. Record again if the generator has changed", f"{sent_text} for {asked}"))
            raise Diverged
        compared.append((request, version))
        has_diverged = False
        for path, *values in differences("", answer, response):
            line = "{}: {} -> {}".format(path, *(json.dumps(it, ensure_ascii=False) for it in values))
            if (index := find_listed(listed, request, sent_text, line)) is None:
                unlisted.append((request, line, sent_text))
            else:
                met.append(index)
            has_diverged |= listed[index].get("diverges", False) if index is not None else path.endswith(("ErrorCode", "Connection"))
        if has_diverged:
            raise Diverged

    try:
        Sequence(address, protocol, seed, compare, is_kafka=False).run()
    except Diverged:
        pass
    except TimeoutError as error:
        unlisted.append(("a step", str(error), ""))
    return compared, met, unlisted


def replay(file, annals, *seeds):
    with lzma.open(file, "rt") as lines:
        protocol, transcripts = json.loads(next(lines)), list(lines)
    listed, chosen = read_list(), [int(it) for it in seeds] or range(len(transcripts))
    compared, met, unlisted = collections.Counter(), collections.Counter(), collections.defaultdict(list)
    with ProcessPoolExecutor(1 if seeds else 3) as pool:
        results = pool.map(partial(replay_one, annals, protocol, listed, bool(seeds)), chosen, [transcripts[it] for it in chosen])
        for seed, result in zip(chosen, results):
            compared.update(result[0])
            met.update(result[1])
            for request, line, sent in result[2]:
                unlisted[request, re.sub(r"\[(~[^]]*|-?\d+)\]", "[…]", line)[:200]].append((len(sent), seed, line, sent))
    for (request, _), found in sorted(unlisted.items()):
        _, seed, line, sent = min(found)
        print(f"{request} {line[:400]}\n    {len(found)} times, as in seed {seed}: {sent[:600]}")
    problems = [f"{len(unlisted)} kinds of differences are not listed"] * bool(unlisted)
    if not seeds:
        names = {it["key"]: name.removesuffix("Request") for name, it in protocol["layouts"].items() if name.endswith("Request")}
        offered = [(names.get(key, key), it) for key, (first, last) in offered_versions(annals, protocol["layouts"]).items() for it in range(first, last + 1)]
        problems += [f"version {version} of {request} was not compared" for request, version in offered if (request, version) not in compared]
        if len(transcripts) >= 2000:
            problems += [f"no sequence shows this difference: {entry['why']}" for index, entry in enumerate(listed) if index not in met]
    total = sum(len(json.loads(transcripts[it])) for it in chosen)
    print(f"{len(chosen)} sequences: {compared.total()} of {total} answers compared, {len(met)} of the {len(listed)} listed differences met")
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    {"record": record, "replay": replay}[sys.argv[1]](*sys.argv[2:])
