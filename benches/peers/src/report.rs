//! The figures: as a file, as a table and as a drawing.

use crate::logs::Result;
use crate::work::{Figure, ROWS, Work, is_peer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/figures.txt");
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/speed.svg");
/// It shows the table between two comments.
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/speed.md");
const TABLE_START: &str = "<!-- figures -->\n";
const TABLE_END: &str = "<!-- end of figures -->";

/// The medians, by the name of the figure and the name of the log.
pub type Figures = BTreeMap<(String, String), f64>;

/// Writes the chart, and the table in the page on speed.
pub fn publish(figures: &Figures) -> Result<()> {
    fs::write(CHART, chart(figures))?;
    let text = fs::read_to_string(PAGE)?;
    let missing = || format!("{PAGE} lacks the comments around its table");
    let (before, rest) = text.split_once(TABLE_START).ok_or_else(missing)?;
    let (_, after) = rest.split_once(TABLE_END).ok_or_else(missing)?;
    let table = table(figures);
    let text = format!("{before}{TABLE_START}\n{table}\n{TABLE_END}{after}");
    Ok(fs::write(PAGE, text)?)
}

/// Writes a line for each figure, below one that describes the machine.
pub fn save(figures: &Figures) -> Result<()> {
    let mut text = format!("{}\n", machine()?);
    for ((name, log), value) in figures {
        writeln!(text, "{name:36}{log:18}{value:.3}")?;
    }
    Ok(fs::write(FILE, text)?)
}

pub fn load() -> Result<Figures> {
    let text = fs::read_to_string(FILE)?;
    let parse = |line: &str| {
        let (name, rest) = line.split_at_checked(36)?;
        let (log, value) = rest.trim().split_once(' ')?;
        Some((
            (name.trim().to_owned(), log.to_owned()),
            value.trim().parse().ok()?,
        ))
    };
    text.lines()
        .skip(1)
        .map(|line| parse(line).ok_or_else(|| format!("{FILE}: {line:?}").into()))
        .collect()
}

fn machine() -> Result<String> {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let processors = fs::read_to_string("/proc/cpuinfo")?;
    let model = processors
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map_or("processor", |(_, name)| name);
    let count = std::thread::available_parallelism()?;
    Ok(format!("{count} x {model}, Linux {}", kernel.trim()))
}

/// The titles of the sections of the table and the chart.
const SECTIONS: [&str; 5] = [
    "Appends that wait for the disk",
    "Appends that do not wait for the disk",
    "Reads from the page cache",
    "Time to open a log",
    "Durable records in partitions",
];

/// The index in `SECTIONS`.
fn section(work: &Work) -> usize {
    match work {
        Work::Durable { .. } | Work::Flood { .. } => 0,
        Work::Append { .. } => 1,
        Work::Read { .. } => 2,
        Work::Open(_) => 3,
        Work::Spread { .. } | Work::Deliver => 4,
    }
}

/// One figure of all logs.
struct Comparison {
    figure: &'static Figure,
    annals: f64,
    /// The other logs, the fastest first.
    others: Vec<(&'static str, f64)>,
    /// The simple loop.
    limit: Option<f64>,
}

impl Comparison {
    /// The name and the figure of the fastest log. The simple loop is no log.
    fn winner(&self) -> (&'static str, f64) {
        let beats_annals = |(_, value): &(&str, f64)| self.figure.ratio(*value, self.annals) > 1.0;
        let best_other = self.others.first().copied();
        best_other
            .filter(beats_annals)
            .unwrap_or(("annals", self.annals))
    }

    fn unit(&self) -> String {
        self.figure.unit.replace("us", "µs")
    }
}

/// The sections that have figures, with their titles.
fn compare(figures: &Figures) -> Vec<(&'static str, Vec<Comparison>)> {
    let mut sections = Vec::from(SECTIONS.map(|title| (title, Vec::new())));
    for row in &ROWS {
        for figure in row.figures {
            let of = |log: &str| figures.get(&(figure.name.into(), log.into())).copied();
            let Some(annals) = of("annals").or_else(|| of("annals-producer")) else {
                continue;
            };
            let others = row.logs.iter().filter(|log| is_peer(log));
            let mut others: Vec<_> = others.filter_map(|log| Some((*log, of(log)?))).collect();
            let lead = |value| figure.ratio(annals, value);
            others.sort_by(|(_, a), (_, b)| lead(*a).total_cmp(&lead(*b)));
            sections[section(&row.work)].1.push(Comparison {
                figure,
                annals,
                others,
                limit: of("limit"),
            });
        }
    }
    sections.retain(|(_, rows)| !rows.is_empty());
    sections
}

/// The value with two digits at least.
fn short(value: f64) -> String {
    match value {
        ..0.095 => format!("{value:.3}"),
        ..0.995 => format!("{value:.2}"),
        ..9.95 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

/// A column for each log. The winner of each row is bold.
pub fn table(figures: &Figures) -> String {
    let logs = figures.keys().map(|(_, log)| log.as_str());
    let peers: BTreeSet<_> = logs.filter(|log| is_peer(log)).collect();
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));

    let mut titles = vec!["", "unit", "annals"];
    titles.extend(&peers);
    titles.extend(["simple loop", "annals / best other"]);
    let titles: Vec<_> = titles.into_iter().map(String::from).collect();
    let mut text = format!(
        "{}|---|---{}|\n",
        line(&titles),
        "|--:".repeat(titles.len() - 2)
    );
    for (title, rows) in compare(figures) {
        text += &line(&[format!("*{title}*")]);
        for row in rows {
            let cell = |log: &str, value| {
                if log == row.winner().0 {
                    format!("**{}**", short(value))
                } else {
                    short(value)
                }
            };
            let mut cells = vec![
                row.figure.name.into(),
                row.unit(),
                cell("annals", row.annals),
            ];
            for peer in &peers {
                let found = row.others.iter().find(|(log, _)| log == peer);
                cells.push(found.map_or_else(String::new, |(log, value)| cell(log, *value)));
            }
            let best_other = row.others.first();
            let lead = best_other.map(|(_, value)| row.figure.ratio(row.annals, *value));
            cells.extend([row.limit, lead].map(|value| value.map(short).unwrap_or_default()));
            text += &line(&cells);
        }
    }
    text
}

/// The chart has a background of its own, so it is readable on any page.
const STYLE: &str = "
svg { --paper: #ffffff; --ink: #1f2328; --faint: #59636e; --grid: #d8dee4; --other: #9aa4b0 }
@media (prefers-color-scheme: dark) {
  svg { --paper: #151b23; --ink: #f0f6fc; --faint: #a3adb8; --grid: #333c47; --other: #66717e }
}
text { font: 13px system-ui, sans-serif; fill: var(--ink) }
line { stroke: var(--grid) }
.paper { fill: var(--paper); stroke: var(--grid) }
.title { font-weight: 700; font-size: 15px }
.section, .winner { font-weight: 700 }
.note, .loser, .tick { fill: var(--faint) }
.tick { text-anchor: middle }
.annals { fill: #5563e0 }
.other { fill: var(--other) }
";

/// Two bars for each figure: annals and the best other log, as a share of the faster one's speed.
fn chart(figures: &Figures) -> String {
    const WIDTH: usize = 820;
    const MARGIN: usize = 20;
    // The x of 0 %, and the length of 100 %.
    const ZERO: usize = 270;
    const FULL: usize = 360;
    const BAR_STEP: usize = 14;
    const ROW_STEP: usize = 34;

    let text = |class: &str, x: usize, y: usize, content: &str| {
        format!("<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{content}</text>\n")
    };
    let title = "annals and the fastest of the other embedded logs for Rust";
    let note = "Longer is faster. ★ marks the winner of each row. M/s and k/s count records.";
    let mut body = text("title", MARGIN, 28, title) + &text("note", MARGIN, 47, note);
    let mut y = 56;
    for (title, rows) in compare(figures) {
        body += &text("section", MARGIN, y + 20, title);
        y += 28;
        for x in (ZERO..=ZERO + FULL).step_by(FULL / 4) {
            let end = y + rows.len() * ROW_STEP;
            body += &format!(
                "<line x1=\"{x}\" x2=\"{x}\" y1=\"{}\" y2=\"{end}\"/>\n",
                y - 4
            );
        }
        for row in rows {
            body += &text("name", MARGIN, y + 17, row.figure.name);
            let (winner, best) = row.winner();
            let annals = [("annals", row.annals)];
            for (place, (log, value)) in annals.iter().chain(row.others.first()).enumerate() {
                let top = y + place * BAR_STEP;
                let color = if is_peer(log) { "other" } else { "annals" };
                let width = FULL as f64 * row.figure.ratio(*value, best);
                body += &format!(
                    "<rect class=\"{color}\" x=\"{ZERO}\" y=\"{top}\" width=\"{width:.1}\" height=\"11\"/>\n"
                );
                let (class, mark) = if *log == winner {
                    ("winner", " ★")
                } else {
                    ("loser", "")
                };
                let label = format!("{log} {} {}{mark}", short(*value), row.unit());
                body += &text(class, ZERO + FULL + 10, top + 10, &label);
            }
            y += ROW_STEP;
        }
    }
    for percent in (0..=100).step_by(25) {
        body += &text(
            "tick",
            ZERO + FULL * percent / 100,
            y + 16,
            &format!("{percent} %"),
        );
    }
    body += &text(
        "tick",
        ZERO + FULL / 2,
        y + 35,
        "speed, as a share of the winner's",
    );
    let height = y + 50;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\">
<title>{title}</title>
<style>{STYLE}</style>
<rect class=\"paper\" width=\"{WIDTH}\" height=\"{height}\" rx=\"8\"/>
{body}</svg>
"
    )
}
