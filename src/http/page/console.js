// The console: its state, its requests, its links, and the frame around the pages.
//
// All that the user has chosen is in the fragment of the URL, so each view can be shared. Whatever
// changes the state calls `render`, which describes the whole page anew.
"use strict";

const REFRESH_MILLIS = 1000;
/** The number of refreshes that a chart shows. */
const CHART_SAMPLES = 60;
/** A table shows this many rows, and as many more with each click. */
const TABLE_ROWS = 100;
/** The fields of responses that can exceed 2^53, where a `Number` would be rounded. */
const OFFSET_FIELD = /offset$|^committed$|^lag$/;

const state = {
  /** The last responses of these routes. They are undefined until the first has come. */
  topics: undefined,
  groups: undefined,
  health: undefined,
  cluster: undefined,
  /** Why the last request for each of them has failed. */
  errors: {},
  /** For each topic, the sum of its end offsets at the last refresh, and its recent rates. */
  rates: new Map(),
  /** For each group, and for each partition of a group, its recent lags. */
  lags: new Map(),
  records: null,
  rowsMax: TABLE_ROWS,
};

// Requests and links

function queryString(parameters) {
  const isSet = ([, value]) => value != null && value !== false && value !== "";
  return String(new URLSearchParams(Object.entries(parameters).filter(isSet)));
}

/** The URL of a route of the server. The page may be mounted anywhere. */
function url(path, parameters = {}) {
  const directory = location.pathname.replace(/\/?$/, "/");
  return `${location.origin}${directory}${path}?${queryString(parameters)}`;
}

async function get(path, parameters, signal) {
  const response = await fetch(url(path, parameters), { signal });
  if (response.ok) return response;
  const failure = await response.json().catch(() => null);
  throw new Error(failure?.error ?? `the server has answered with status ${response.status}`);
}

async function getJson(path, parameters, signal) {
  const text = await (await get(path, parameters, signal)).text();
  return JSON.parse(text, (name, value, context) => {
    if (typeof value !== "number" || !OFFSET_FIELD.test(name)) return value;
    if (Number.isSafeInteger(value) || context) return BigInt(context?.source ?? value);
    throw new Error("this browser is too old to read offsets beyond 2^53");
  });
}

function currentRoute() {
  return Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
}

function link(route) {
  return `#${queryString(route)}`;
}

/** Shows a route. If it is the current one, its records are loaded again. */
function navigate(route, { reload = link(route) === link(currentRoute()) } = {}) {
  if (link(route) !== link(currentRoute())) history.pushState(null, "", link(route));
  if (reload) closeRecords();
  render();
}

function closeRecords() {
  state.records?.close();
  state.records = null;
}

// Figures

/** Adds up a field. If it is unknown for some of the items, the sum is only a lower bound. */
function total(items, field) {
  const known = items.map(field).filter((value) => value != null);
  const sum = known.reduce((sum, value) => sum + BigInt(value), 0n);
  const isPartial = known.length < items.length;
  return { sum: isPartial && known.length === 0 ? null : sum, isPartial };
}

/** The partitions of a topic. One empty entry stands for all that this broker knows nothing of. */
function partitionsOf(topic) {
  const isComplete = topic.partitions.length === topic.settings?.partitions;
  return isComplete ? topic.partitions : [...topic.partitions, {}];
}

function offsetCount({ log_start_offset: start, log_end_offset: end }) {
  return end == null ? null : end - start;
}

function withSample(samples, sample) {
  return [...(samples ?? []), sample].slice(-CHART_SAMPLES);
}

function sampleRates(topics) {
  const now = performance.now();
  state.rates = new Map(topics.map((topic) => {
    const { sum, isPartial } = total(partitionsOf(topic), (it) => it.log_end_offset);
    const end = isPartial ? null : sum;
    const last = state.rates.get(topic.name);
    if (last?.end == null || end == null) return [topic.name, { end, now, samples: [] }];
    const rate = (Math.max(0, Number(end - last.end)) * 1000) / (now - last.now);
    return [topic.name, { end, now, samples: withSample(last.samples, rate) }];
  }));
}

function lagKey(group, progress) {
  return progress ? `${group.name}/${progress.topic}/${progress.partition}` : group.name;
}

function sampleLags(groups) {
  const lags = new Map();
  const add = (key, lag) => {
    if (lag != null) lags.set(key, withSample(state.lags.get(key), Number(lag)));
  };
  for (const group of groups) {
    add(lagKey(group), total(group.partitions, (it) => it.lag).sum);
    for (const progress of group.partitions) add(lagKey(group, progress), progress.lag);
  }
  state.lags = lags;
}

async function refresh(name, sample) {
  try {
    state[name] = await getJson(name);
    state.errors[name] = null;
    sample?.(state[name]);
  } catch (error) {
    state.errors[name] = error.message;
  }
}

async function refreshForever() {
  for (;;) {
    if (!document.hidden) {
      await Promise.all([
        refresh("topics", sampleRates),
        refresh("groups", sampleLags),
        refresh("health"),
        // A broker that works alone does not join a cluster later.
        state.cluster === null || refresh("cluster"),
      ]);
      const { records } = state;
      if (currentRoute().live && records?.isNewestFirst && !records.isPaused) records.follow();
      render();
    }
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MILLIS));
  }
}

// The whole page

/** The response that a route shows, and the function that describes its page. */
function pageOf(route) {
  if (route.topic) return ["topics", topicPage];
  if (route.group) return ["groups", groupPage];
  if (route.page === "groups") return ["groups", groupsPage];
  if (route.page === "health") return ["health", healthPage];
  if (route.page === "cluster") return ["cluster", clusterPage];
  return ["topics", topicsPage];
}

function render() {
  const route = currentRoute();
  if (state.records && !state.records.isFor(route)) closeRecords();
  const [source, page] = pageOf(route);
  const name = route.topic || route.group;
  const hasData = state[source] !== undefined;
  const error = state.errors[source] ?? (route.tab === "groups" && state.errors.groups);
  const section = ({ title, route }, isCurrent, note) => h("a",
    { href: link(route), "aria-current": isCurrent && "page" }, title, h("span", null, note));
  const problemCount = allProblems().length;
  const isConnected = state.topics != null && !state.errors.topics;
  document.title = name ? `${name} · annals` : "annals";
  patchChildren(document.getElementById("app"), [
    h("aside", null,
      h("a.brand", { href: "#", "aria-label": "annals" },
        h("img", { src: "?file=icon.svg", alt: "" }), h("span.wide", null, "annals")),
      h("nav", { "aria-label": "Console" },
        section(TOPICS, source === "topics", state.topics?.filter((it) => !it.internal).length),
        section(GROUPS, source === "groups", state.groups?.length),
        section(HEALTH, source === "health", problemCount > 0 && badge(problemCount, "bad")),
        state.cluster && section(CLUSTER, source === "cluster",
          state.cluster.problems.length > 0 && badge(state.cluster.problems.length, "bad")),
        h("a.wide", { href: url("metrics") }, "Metrics")),
      h("p.connection", { class: isConnected && "good", role: "status" },
        h("span.dot"), h("span", null, isConnected ? "Connected" : "Not connected"))),
    h("main", { key: `${source} ${name}` },
      h("div.problems", null, error && h("p.notice.bad", { role: "alert" },
        h("strong", null, hasData ? "These figures are out of date: " : "No data: "), error)),
      hasData && page(route)),
  ]);
}

addEventListener("hashchange", () => {
  state.rowsMax = TABLE_ROWS;
  render();
});
render();
refreshForever();
