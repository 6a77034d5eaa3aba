// The list of topics, and the page of one topic.
"use strict";

const TOPICS = { title: "Topics", route: {} };

function topicStatus(topic) {
  return status(topic.error ? [topic] : topic.partitions);
}

/** Compaction leaves gaps in the offsets, so there may be fewer records. */
function recordCount(topics) {
  const { sum, isPartial } = total(topics.flatMap(partitionsOf), offsetCount);
  const hasGaps = topics.some((topic) => topic.settings?.compaction_tombstones_ms != null);
  if (sum == null || (isPartial && hasGaps)) return unknown();
  return `${isPartial ? "≥ " : ""}${hasGaps && sum > 0n ? "≤ " : ""}${formatNumber(sum)}`;
}

function diskSize(topics) {
  return showTotal(topics.flatMap(partitionsOf), (it) => it.disk_bytes, formatBytes);
}

function ratesOf(topic) {
  return state.rates.get(topic.name).samples;
}

function topicsPage(route) {
  const [filter, topics] = nameFilter(route, state.topics);
  const own = state.topics.filter((topic) => !topic.internal);
  const internal = topics.filter((topic) => topic.internal);
  const list = (topics, emptyText) => table(topics, (topic) => topic.name, [
    ["Name", (topic) => h("a", { href: link({ topic: topic.name }) }, topic.name), "name"],
    ["Status", (topic) => topicStatus(topic)],
    ["Partitions", (topic) => show(topic.settings?.partitions), "number wide"],
    ["Records", (topic) => recordCount([topic]), "number"],
    ["Size", (topic) => diskSize([topic]), "number wide"],
    ["Records/s", (topic) => show(ratesOf(topic).at(-1)), "number wide"],
    ["Last minute", (topic) => chart(ratesOf(topic)), "trend wide"],
  ], emptyText);
  return [
    heading(null, "Topics", filter),
    alerts(allProblems()),
    tiles(
      ["Topics", formatNumber(own.length)],
      ["Partitions", showTotal(own, (topic) => topic.settings?.partitions)],
      ["Records", recordCount(own)],
      ["Size on disk", diskSize(state.topics)]),
    h("section.card.own", null, list(topics.filter((topic) => !topic.internal),
      route.name ? "No topic has such a name." : "There are no topics yet.")),
    internal.length > 0 && h("details.card.internal", null,
      h("summary", null, "Internal topics ", badge(internal.length)), list(internal)),
  ];
}

function topicPage(route) {
  const topic = state.topics.find(({ name }) => name === route.topic);
  if (!topic) return [heading(TOPICS, route.topic), h("p.empty", null, "There is no such topic.")];
  const head = [
    heading(TOPICS, topic.name,
      topic.internal && badge("internal"),
      state.health && topicStatus(topic)),
    alerts(problemsOf(topic)),
  ];
  if (topic.error) return head;
  const tabs = new Map([
    ["records", ["Records", () => recordsTab(route, topic)]],
    ["partitions", ["Partitions", () => partitionsTab(topic)]],
    ["groups", ["Groups", () => readersTab(topic)]],
    ["settings", ["Settings", () => settingsTab(topic.settings)]],
  ]);
  const current = tabs.has(route.tab) ? route.tab : "records";
  const tab = ([name, [title]]) => h("a", {
    href: link({ ...route, tab: name !== "records" && name }),
    "aria-current": name === current && "page",
  }, title);
  return [
    head,
    tiles(
      ["Records", recordCount([topic])],
      ["Size on disk", diskSize([topic])],
      ["Partitions", formatNumber(topic.settings.partitions)],
      ["Records/s", show(ratesOf(topic).at(-1)), ratesOf(topic)]),
    h("nav.tabs", { "aria-label": "Topic" }, [...tabs].map(tab)),
    tabs.get(current)[1](),
  ];
}

function recordsTab(route, topic) {
  if (!state.records) {
    state.records = new RecordList(route);
    state.records.loadMore();
  }
  return state.records.view(route, topic);
}

function partitionsTab(topic) {
  const health = (cell) => (it) => (it.health ? cell(it.health) : unknown(it.error ?? READ_ONLY));
  const browse = ({ partition }) =>
    h("a", { href: link({ topic: topic.name, partition }) }, partition);
  const here = topic.partitions.filter((it) => it.error || it.segment_count != null);
  const elsewhere = topic.settings.partitions - here.length;
  return h("section.card", { key: "partitions" },
    elsewhere > 0 && h("p.notice", null,
      `Only other brokers have ${formatCount(elsewhere, "partition")} of this topic.`),
    table(topic.partitions, (it) => it.partition, [
      ["Partition", browse],
      ["Status", (it) => status([it])],
      ["First offset", (it) => show(it.log_start_offset), "number"],
      ["Durable offset", (it) => show(it.durable_offset), "number"],
      ["End offset", (it) => show(it.log_end_offset), "number"],
      ["Segments", (it) => show(it.segment_count), "number"],
      ["Size", (it) => show(it.disk_bytes, formatBytes), "number"],
      ["Errors", health(errorCount), "number"],
      ["Syncs", health((it) => formatNumber(it.sync_count)), "number"],
      ["Mean sync", health(meanSync), "number"],
      ["Slowest sync", health(slowestSync), "number"],
    ], "This broker has none of its partitions."));
}

function readersTab(topic) {
  if (!state.groups) return null;
  const cards = state.groups.flatMap((group) => {
    const partitions = group.partitions.filter((it) => it.topic === topic.name);
    if (partitions.length === 0) return [];
    return h("section.card", { key: `group ${group.name}` },
      h("h2", null, groupLink(group), groupState(group)),
      lagTable(group, partitions));
  });
  return cards.length > 0 ? cards : h("p.card.empty", null, "No group reads this topic.");
}

function settingsTab(settings) {
  const formats = {
    count: formatNumber,
    bytes: formatBytes,
    millis: formatMillis,
    percent: (percent) => `${percent} %`,
    choice: String,
  };
  // The server makes `SETTINGS` from its table of settings.
  const rows = SETTINGS.map(([name, label, { kind }, unset, meaning]) =>
    [label, settings[name] == null ? unset : formats[kind](settings[name]), `${meaning}.`]);
  return h("section.card", { key: "settings" }, table(rows, ([name]) => name, [
    ["Setting", ([name]) => name],
    ["Value", ([, value]) => h("strong", null, value)],
    ["Meaning", ([, , meaning]) => meaning, "muted wide"],
  ]));
}
