// The brokers of a cluster, the leaders of its shards, and how far each replica is.
"use strict";

const CLUSTER = { title: "Cluster", route: { page: "cluster" } };
const REPLICA_TONES = { "in sync": "good", behind: "warn", stopped: "bad", offline: "bad" };

function brokerState({ is_alive: isAlive, is_full: isFull, silent_seconds: seconds }) {
  if (isAlive) return isFull ? badge("disk full", "bad") : badge("alive", "good");
  return badge(seconds == null ? "not heard" : `silent for ${formatMillis(seconds * 1000)}`, "bad");
}

function replicaState({ state, damaged, error }) {
  if (damaged.length > 0) return badge("damaged", "bad", damaged.join(", "));
  return badge(state, REPLICA_TONES[state], error);
}

function roleOf({ shard, broker, has_vote: hasVote }) {
  if (shard.leader === broker) return `leader in term ${shard.term}`;
  return hasVote ? "follower" : "no vote";
}

function clusterPage() {
  const { cluster } = state;
  if (!cluster) {
    return [heading(null, "Cluster"), h("p.card.empty", null, "This broker runs in no cluster.")];
  }
  const { brokers, shards, problems } = cluster;
  const replicas = shards.flatMap((shard) => shard.replicas.map((it) => ({ ...it, shard })));
  const countOf = (items, test) => `${items.filter(test).length} of ${items.length}`;
  const roundTrip = ({ number, round_trip_seconds: seconds }) => {
    if (number === cluster.this_broker) return "this broker";
    return seconds == null ? "–" : formatMillis(seconds * 1000);
  };
  return [
    heading(null, cluster.name ? `Cluster ${cluster.name}` : "Cluster",
      problems.length > 0 ? badge("degraded", "bad") : badge("healthy", "good")),
    h("div.problems", null, problems.map((text) => h("p.notice.bad", { key: text }, text))),
    tiles(
      ["Brokers alive", countOf(brokers, (it) => it.is_alive)],
      ["Shards with a leader", countOf(shards, (it) => it.leader != null)],
      ["Replicas in sync", countOf(replicas, (it) => it.state === "in sync")],
      ["Brokers that may fail", formatNumber(cluster.tolerated_failures)]),
    card("Brokers", table(brokers, (it) => `${it.number} ${it.address} ${it.is_alive}`, [
      ["Broker", (it) => String(it.number)],
      ["Address", (it) => it.address],
      ["Rack", (it) => it.rack ?? "–", "wide"],
      ["Level", (it) => String(it.level), "number wide"],
      ["State", brokerState],
      ["Round trip", roundTrip, "number wide"],
      ["Free space", (it) => show(it.free_bytes, formatBytes), "number"],
    ], "No broker is known.")),
    card("Replicas", table(replicas, (it) => `${it.shard.number} ${it.broker}`, [
      ["Shard", ({ shard }) => (shard.number === 0 ? "0 (catalog)" : String(shard.number))],
      ["Broker", (it) => String(it.broker)],
      ["Role", roleOf],
      ["State", replicaState],
      ["Entries behind", (it) => show(it.lag), "number"],
    ], "No replica is known.")),
  ];
}
