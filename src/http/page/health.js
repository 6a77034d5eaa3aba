// Stopped partitions, background errors and the times of syncs.
"use strict";

const HEALTH = { title: "Health", route: { page: "health" } };
/** The pages of topics show this many problems, and link to the others. */
const ALERTS_MAX = 3;

/** The worst state of some partitions, or of the broker. Each has a `health` or an `error`. */
function status(items) {
  const has = (test) => items.some(test);
  if (has((it) => it.health?.stopped)) return badge("stopped", "bad");
  if (has((it) => it.error)) return badge("unreadable", "bad");
  if (has((it) => it.health?.ongoing.length > 0)) return badge("failing", "warn");
  if (items.length === 0 || has((it) => !it.health)) return unknown(READ_ONLY);
  return badge("healthy", "good");
}

function errorCount(health) {
  return formatNumber(Object.values(health.error_counts).reduce((sum, count) => sum + count, 0));
}

function meanSync({ sync_count: count, sync_seconds_sum: sum }) {
  return count === 0 ? "–" : formatMillis((sum * 1000) / count);
}

function slowestSync({ sync_count: count, sync_seconds_max: max }) {
  return count === 0 ? "–" : formatMillis(max * 1000);
}

function placeOf({ topic, partition }) {
  return topic == null ? "the broker" : `${topic}-${partition}`;
}

function failures(health) {
  if (!health) return [];
  const problem = (tone, title, { activity, message, time }) => ({
    tone,
    title,
    // Several processes can fail in one partition.
    key: activity === "process" ? `${title}: ${message}` : title,
    text: `${message} (${formatTime(time)} UTC)`,
  });
  const { stopped, ongoing } = health;
  return [
    ...(stopped ? [problem("bad", `${placeOf(stopped)} has stopped`, stopped)] : []),
    ...ongoing.map((it) => problem("warn", `${it.activity} is failing in ${placeOf(it)}`, it)),
  ];
}

function problemsOf(topic) {
  const unreadable = (name, text) =>
    (text ? [{ tone: "bad", title: `${name} cannot be read`, text }] : []);
  return unreadable(topic.name, topic.error).concat(topic.partitions.flatMap((it) =>
    [...failures(it.health), ...unreadable(`${topic.name}-${it.partition}`, it.error)]));
}

/** The broker repeats some problems of the topics, and adds those of its own work. */
function allProblems() {
  const all = [...(state.topics ?? []).flatMap(problemsOf), ...failures(state.health)];
  return [...new Map(all.map((problem) => [problem.key ?? problem.title, problem])).values()];
}

/** Shows the worst of these problems. */
function alerts(problems, countMax = ALERTS_MAX) {
  const sorted = problems.toSorted((one, other) => (other.tone === "bad") - (one.tone === "bad"));
  const alert = ({ tone, title, key = title, text }) =>
    h("p.notice", { key, class: tone }, h("strong", null, `${title}: `), text);
  return h("div.problems", null,
    sorted.slice(0, countMax).map(alert),
    sorted.length > countMax && h("a", { href: link(HEALTH.route) },
      formatCount(sorted.length - countMax, "more problem")));
}

function syncTable(health) {
  const bounds = [...health.sync_buckets, [null, health.sync_count]];
  const buckets = bounds.map(([seconds, count], index) => ({
    title: seconds == null ? "longer" : `up to ${formatMillis(seconds * 1000)}`,
    count: count - (bounds[index - 1]?.[1] ?? 0),
  }));
  const isUsed = ({ count }) => count > 0;
  const used = buckets.slice(buckets.findIndex(isUsed), buckets.findLastIndex(isUsed) + 1);
  return table(used, (it) => it.title, [
    ["Time", (it) => it.title],
    ["Syncs", (it) => formatNumber(it.count), "number"],
    ["Share", (it) => bar(it.count / health.sync_count), "share"],
  ], "Nothing was synced yet.");
}

function healthPage() {
  const { health } = state;
  const problems = alerts(allProblems(), TABLE_ROWS);
  if (!health) {
    const text = `Failures and sync times are unknown. ${READ_ONLY} It can mount this console.`;
    return [heading(null, "Health", unknown()), problems, h("p.card.empty", null, text)];
  }
  const last = health.last_error;
  const unreadable = (state.topics ?? [])
    .flatMap((topic) => [topic, ...topic.partitions])
    .filter((it) => it.error);
  return [
    heading(null, "Health", status([{ health }, ...unreadable])),
    problems,
    tiles(
      ["Errors", errorCount(health)],
      ["Syncs", formatNumber(health.sync_count)],
      ["Mean sync", meanSync(health)],
      ["Slowest sync", slowestSync(health)]),
    last && card("Last error", h("p.text", null,
      h("span.muted", null, `${formatTime(last.time)} UTC · ${last.activity} in ${placeOf(last)}`),
      h("code", null, last.message))),
    health.undeleted_files > 0 && h("p.notice", null,
      `${formatCount(health.undeleted_files, "file")} with deleted records could not be removed.`),
    card("Errors since the broker was opened",
      table(Object.entries(health.error_counts), ([activity]) => activity, [
        ["Activity", ([activity]) => activity],
        ["Errors", ([, count]) => formatNumber(count), "number"],
      ], "Nothing has failed.")),
    card("Sync times", syncTable(health)),
  ];
}
