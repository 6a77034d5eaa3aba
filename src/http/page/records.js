// The records of a topic: browse, search, follow, and look into one.
"use strict";

const PAGE_RECORDS = 50;
/** One click searches this many of the server's bounded scans, so a forgotten tab does no work. */
const SCANS_PER_CLICK_MAX = 8;
/** A live list drops its oldest records beyond this number. */
const LIVE_RECORDS_MAX = 500;
/** Content up to this size is loaded when its record is opened. */
const AUTOMATIC_BYTES_MAX = 64 * 1024;
/** Larger content would freeze the browser, so it can only be downloaded. */
const SHOWN_BYTES_MAX = 2 * 1024 * 1024;
/** For more partitions the form has a number field, and no list. */
const LISTED_PARTITIONS_MAX = 512;

/** The parameters of a link that decide which records are listed. */
const QUERY_NAMES = ["topic", "partition", "from", "at", "key", "text"];

/** The records for one query. A new query gets a new list, so late responses do no harm. */
class RecordList {
  rows = [];
  notices = new Set();
  error = null;
  hasMore = true;
  /** How many offsets have been searched. */
  searched = 0n;
  /** The cursor at which the list begins, and the one at which the next page begins. */
  #start = null;
  #next = null;
  /** Whether following has dropped rows, so that the next page would not continue the list. */
  #isTrimmed = false;
  /** Loads run one after the other. This is the last of them, until it is done. */
  #loading = null;
  #abort = new AbortController();

  constructor(route) {
    this.query = Object.fromEntries(QUERY_NAMES.map((name) => [name, route[name]]));
    this.isNewestFirst = !["oldest", "offset", "time"].includes(route.from);
    this.isFiltered = Boolean(route.key || route.text);
    this.linkedRecord = route.open;
  }

  isFor(route) {
    const isSame = QUERY_NAMES.every((name) => this.query[name] === route[name]);
    return isSame && this.linkedRecord === route.open;
  }

  close() {
    this.#abort.abort();
  }

  /** Appends a page. A search may need several scans to fill it. */
  loadMore() {
    return this.#load(async () => {
      const goal = this.rows.length + PAGE_RECORDS;
      for (let scans = 0; scans < SCANS_PER_CLICK_MAX && this.rows.length < goal; scans += 1) {
        const position = this.#next == null ? this.#firstPosition() : { cursor: this.#next };
        const page = await this.#scan({ ...position, count: goal - this.rows.length });
        this.rows.push(...page.rows);
        this.rows.find((row) => row.id === this.linkedRecord && !row.wasOpened)?.toggle();
        this.#start ??= page.start;
        this.#next = page.next;
        this.hasMore = page.has_more;
        if (!this.hasMore) break;
        render();
      }
    });
  }

  /** Puts the records that have arrived since the last call on top. */
  follow() {
    if (this.#loading) return;
    if (this.#start == null) return this.loadMore();
    return this.#load(async () => {
      const page = await this.#scan({ until: this.#start, count: 2 * PAGE_RECORDS });
      this.#start = page.start;
      if (page.has_more) {
        this.notices.add("Records arrive faster than this page reads them, so it skips some.");
      }
      // After a truncation, new records have the offsets of old ones.
      const ids = new Set(page.rows.map((row) => row.id));
      this.rows = [...page.rows, ...this.rows.filter((row) => !ids.has(row.id))];
      while (this.rows.length > LIVE_RECORDS_MAX && !this.rows.at(-1).isInUse()) {
        this.rows.pop();
        this.#isTrimmed = true;
      }
    });
  }

  /** Following pauses while the user reads a record, or holds on to the oldest one. */
  get isPaused() {
    const isFull = this.rows.length > LIVE_RECORDS_MAX && this.rows.at(-1).isInUse();
    return isFull || this.rows.some((row) => row.isOpen);
  }

  async #load(work) {
    const loading = Promise.resolve(this.#loading).then(work).then(
      () => (this.error = null),
      (error) => (this.error = error.message));
    this.#loading = loading;
    await loading;
    if (this.#loading === loading) this.#loading = null;
    render();
  }

  #firstPosition() {
    const { from, at } = this.query;
    if (from === "offset" && at) return { offset: at };
    if (from !== "time" || !at) return {};
    const time = Date.parse(`${at}Z`);
    if (Number.isNaN(time)) throw new Error(`${at} is not a time such as 2026-01-31T08:00`);
    return { time };
  }

  async #scan(parameters) {
    const { topic, partition, key, text } = this.query;
    const direction = this.isNewestFirst ? "backward" : "forward";
    const all = { topic, partition, key, text, direction, ...parameters };
    const page = await getJson("scan", all, this.#abort.signal);
    page.notices.forEach((notice) => this.notices.add(notice));
    const distance = cursorSum(page.next) - cursorSum(page.start);
    this.searched += distance < 0n ? -distance : distance;
    return { ...page, rows: page.records.map((record) => new RecordRow(topic, record)) };
  }

  view(route, topic) {
    const isLive = this.isNewestFirst && Boolean(route.live);
    const titles = ["", "Time (UTC)", "Partition", "Offset", "Key", "Value"];
    return h("section.card", { key: "records" },
      this.#form(route, topic, isLive),
      h("div", null,
        this.error && h("p.notice.bad", { role: "alert" }, this.error),
        [...this.notices].slice(-5).map((text) => h("p.notice", { key: text }, text))),
      h("div.record-grid", null,
        h("div.record-line.titles", { "aria-hidden": "true" },
          titles.map((title) => h("span", null, title))),
        h("ol.records", { "aria-label": "Records" }, this.rows.map((row) => row.view()))),
      this.#footer(isLive));
  }

  #form(route, topic, isLive) {
    const submit = (form) => {
      const query = Object.fromEntries(new FormData(form));
      if (query.from === "newest") delete query.from;
      if (query.from !== route.from) delete query.at;
      navigate({ topic: route.topic, ...query, live: !query.from && route.live });
    };
    const onchange = (event) => submit(event.target.form);
    const onsubmit = (event) => {
      event.preventDefault();
      submit(event.target);
    };
    const field = (label, input) => h("label", null, h("span", null, label), input);
    const input = (name, more) => h("input", { name, value: route[name] ?? "", ...more });
    const select = (name, value, options) => h("select", { name, value, onchange },
      options.map(([value, text]) => h("option", { value }, text)));
    const count = topic.settings.partitions;
    const numbers = () => Array.from({ length: count }, (_, number) => [String(number), number]);
    const toggleLive = () => navigate(
      { ...route, from: null, at: null, open: null, live: !isLive && 1 });
    return h("form.toolbar", { onsubmit, autocomplete: "off" },
      field("Start", select("from", this.isNewestFirst ? "newest" : route.from,
        [["newest", "Newest"], ["oldest", "Oldest"], ["offset", "Offset"], ["time", "Time"]])),
      route.from === "offset" && field("Offset", input("at", { inputmode: "numeric", size: 10 })),
      route.from === "time"
        && field("Time (UTC)", input("at", { type: "datetime-local", step: 1 })),
      field("Partition", count > LISTED_PARTITIONS_MAX
        ? input("partition", { type: "number", min: 0, max: count - 1 })
        : select("partition", route.partition ?? "", [["", "All"], ...numbers()])),
      field("Key", input("key", { type: "search", placeholder: "Exact key", size: 12 })),
      h("label.grow", null, h("span", null, "Text"),
        input("text", { type: "search", placeholder: "In key, value or headers" })),
      h("button.primary", { type: "submit" }, "Search"),
      h("button.live", { type: "button", "aria-pressed": String(isLive), onclick: toggleLive },
        h("span.dot"), "Live"));
  }

  #footer(isLive) {
    const hasAnswer = this.#start != null;
    const onclick = () => {
      if (this.#isTrimmed) return navigate({ ...currentRoute(), live: null }, { reload: true });
      this.loadMore();
      render();
    };
    const parts = [
      hasAnswer && formatCount(this.rows.length, this.isFiltered ? "matching record" : "record"),
      hasAnswer && this.isFiltered && `${formatCount(this.searched, "offset")} searched`,
      this.#loading && !isLive && "loading…",
      !this.hasMore && !this.#isTrimmed && `${this.isNewestFirst ? "start" : "end"} of the log`,
      isLive && (this.isPaused ? "paused while you look at a record" : "following"),
    ];
    let action = this.isFiltered ? "Search further" : "Load more";
    if (this.#isTrimmed) action = "Browse older records";
    else if (!this.hasMore) action = !this.isNewestFirst && "Check for new records";
    return h("footer", null,
      h("span.muted", null, parts.filter(Boolean).join(" · ")),
      action && h("button.more", { type: "button", onclick }, action));
  }
}

function cursorSum(cursor) {
  return (cursor.match(/:\d+/g) ?? []).reduce((sum, offset) => sum + BigInt(offset.slice(1)), 0n);
}

/** A line of the list, and the details below it. */
class RecordRow {
  isOpen = false;
  wasOpened = false;

  constructor(topic, record) {
    this.record = record;
    this.id = `${record.partition}:${record.offset}`;
    this.address = { topic, partition: record.partition, offset: record.offset };
    const part = (name, preview) => preview && new Part({ ...this.address, part: name }, preview);
    this.key = part("key", record.key);
    this.value = part("value", record.value);
    this.headers = record.headers.map(([name, value], index) => (
      { name: Content.fromPreview(name), value: part(index, value) }));
  }

  isInUse() {
    const element = document.getElementById(`record-${this.id}`);
    return this.isOpen || (element != null && isInUse(element));
  }

  toggle() {
    this.isOpen = !this.isOpen;
    this.wasOpened = true;
    if (this.isOpen && this.value?.content.len <= AUTOMATIC_BYTES_MAX) this.value.load();
    render();
  }

  view() {
    const { timestamp, partition, offset } = this.record;
    // Dragging over the line selects text, and must not open it.
    const onclick = (event) => {
      if (event.target.closest("button") || getSelection().isCollapsed) this.toggle();
    };
    return h("li", { key: this.id, id: `record-${this.id}`, class: this.isOpen && "open" },
      h("div.record-line", { onclick },
        h("button.expand", {
          type: "button",
          "aria-expanded": String(this.isOpen),
          "aria-label": `Details of offset ${offset} in partition ${partition}`,
        }),
        h("span.time", { title: timestamp }, formatTime(timestamp)),
        h("span.partition", null, partition),
        h("span.offset", { title: offset }, offset),
        h("code.key", null, this.key?.content.summary() ?? h("span.muted", null, "no key")),
        h("code.value", null, this.value?.content.summary() ?? badge("tombstone"))),
      this.isOpen && this.#details());
  }

  #details() {
    const { topic, partition, offset } = this.address;
    const href = link({ topic, partition, from: "offset", at: offset, open: this.id });
    const omitted = this.record.header_count - this.headers.length;
    const header = ({ name, value }) => [
      h("dt", null, name.summary()),
      h("dd", null, value?.view() ?? h("span.muted", null, "no value")),
    ];
    return h("div.details", null,
      h("div.part-value", null, this.value?.view("Value") ?? [
        h("h3", null, "Value"),
        h("p.muted", null, "This record is a tombstone: it deletes its key."),
      ]),
      h("div", null,
        h("div.part-key", null, this.key?.view("Key")),
        h("div.part-bar", null, h("h3", null, "Headers"),
          h("span.muted", null, this.record.header_count || "none")),
        h("dl.headers", null, this.headers.map(header)),
        omitted > 0 && h("p.muted", null, `${formatCount(omitted, "more header")} not shown`),
        h("a.permalink", { href }, "Link to this record")));
  }
}

/** A key, a value or a header value, which can be loaded whole and shown in several formats. */
class Part {
  #chosenFormat = null;
  #error = null;

  constructor(address, preview) {
    this.address = address;
    this.content = Content.fromPreview(preview);
  }

  async load() {
    if (!this.content.isCut) return;
    try {
      const bytes = new Uint8Array(await (await get("content", this.address)).arrayBuffer());
      this.content = new Content(bytes, bytes.length);
      this.#error = null;
    } catch (error) {
      this.#error = error.message;
    }
    render();
  }

  /** Without a title, it has no bar of buttons. */
  view(title) {
    const { content } = this;
    const format = this.#chosenFormat ?? content.format;
    const choice = (name) => h("button", {
      type: "button",
      "aria-pressed": String(name === format),
      disabled: name === "JSON" && !content.isJson,
      onclick: () => {
        this.#chosenFormat = name;
        render();
      },
    }, name);
    const copy = () => navigator.clipboard.writeText(content.text);
    const canCopy = navigator.clipboard != null && !content.isCut && content.format !== "Hex";
    const download = h("a", {
      href: url("content", this.address),
      download: Object.values(this.address).join("-"),
    }, "Download");
    return [
      title && h("div.part-bar", null,
        h("h3", null, title),
        h("span.muted", null, formatBytes(content.len)),
        canCopy && h("button.plain", { type: "button", onclick: copy }, "Copy"),
        download,
        h("div.choices", { role: "group", "aria-label": `Format of the ${title.toLowerCase()}` },
          ["JSON", "Text", "Hex"].map(choice))),
      content.view(format),
      content.isCut && h("p.cut", null,
        h("span.muted", null, `The first ${formatBytes(content.bytes.length)} are shown. `),
        content.len > SHOWN_BYTES_MAX ? download : h("button.plain.whole",
          { type: "button", onclick: () => this.load() }, `Show all ${formatBytes(content.len)}`)),
      this.#error && h("p.notice.bad", { role: "alert" }, this.#error),
    ];
  }
}
