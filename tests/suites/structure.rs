//! Rules for the source text itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of the library from top to bottom. Each may use only itself and those below it. A
/// module that is not listed counts as a part of its parent.
const MODULES: &[&str] = &[
    "testing",
    "http",
    "client",
    "kafka",
    "kafka::server",
    "kafka::client",
    "kafka::protocol",
    "backup",
    "cluster",
    "cluster::backend",
    "cluster::detach",
    "cluster::stored",
    "cluster::node",
    "cluster::bootstrap",
    "cluster::replicas",
    "cluster::controller",
    "cluster::disk_limit",
    "cluster::tombstones",
    "cluster::repair",
    "cluster::reads",
    "cluster::router",
    "cluster::status",
    "cluster::shards",
    "cluster::shard",
    "cluster::catch_up",
    "cluster::context",
    "cluster::raft",
    "cluster::raft::state_machine",
    "cluster::raft::log_store",
    "cluster::raft::network",
    "cluster::raft::snapshot",
    "cluster::raft::hard_state",
    "cluster::proposals",
    "cluster::damage",
    "cluster::metadata",
    "cluster::space",
    "cluster::addresses",
    "cluster::rpc",
    "cluster::events",
    "cluster::message",
    "cluster::description",
    "cluster::state",
    "cluster::state::catalog",
    "cluster::state::shard",
    "cluster::balance",
    "cluster::replica_log",
    "cluster::timing",
    "cluster::types",
    "cluster::sim_runtime",
    "cluster::command",
    "cluster::codec",
    "cluster::transport::tcp",
    "cluster::transport::guest",
    "cluster::transport::frames",
    "cluster::transport::tls",
    "cluster::transport::memory",
    "cluster::transport",
    "streams",
    "transaction",
    "consumer",
    "consumer::table",
    "producer",
    "broker",
    "broker::topology",
    "broker::group",
    "broker::typed",
    "broker::topic",
    "broker::partition",
    "broker::replication",
    "coordinator",
    "storage",
    "storage::dump",
    "storage::log",
    "storage::segment",
    "storage::settings",
    "storage::shard_map",
    "storage::topic_kind",
    "record",
    "sys",
    "sys::receipt",
    "sys::schedule",
    "sys::health",
    "sys::disk",
    "sys::certificate",
    "sys::clock",
    "sys::wait",
    "topic_partition",
    "error",
    "macros",
];

/// All files below these places, relative to the package, with their text.
fn files(places: &[&str]) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut open: Vec<_> = places.iter().map(|place| root.join(place)).collect();
    let mut files = Vec::new();
    while let Some(path) = open.pop() {
        if path.ends_with("target") {
            // What the compiler has made of a package.
            continue;
        }
        if path.is_dir() {
            open.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if let Ok(text) = fs::read_to_string(&path) {
            files.push((path.strip_prefix(root).unwrap().to_owned(), text));
        }
    }
    assert!(!files.is_empty());
    files
}

/// The paths that follow on `prefix` in `code`. `a::{b, c}` gives `a::b` and `a::c`.
fn paths_after(prefix: &str, code: &str) -> Vec<String> {
    let is_path = |letter: char| letter.is_alphanumeric() || "_:".contains(letter);
    let mut paths = Vec::new();
    for after in code.split(prefix).skip(1) {
        let (path, rest) = after.split_at(after.find(|it| !is_path(it)).unwrap_or(after.len()));
        match rest.strip_prefix('{').and_then(|it| it.split_once('}')) {
            Some((list, _)) => {
                let names = list
                    .split(',')
                    .filter_map(|it| it.split_whitespace().next());
                paths.extend(names.map(|name| format!("{path}{name}")));
            }
            None => paths.push(path.to_owned()),
        }
    }
    paths
}

/// The index in [`MODULES`] of the innermost module that contains `path`.
fn place(path: &str) -> Option<usize> {
    let index = MODULES.iter().position(|module| *module == path);
    index.or_else(|| place(path.rsplit_once("::")?.0))
}

#[test]
fn imports_point_down() {
    // For example `broker::Broker`, which others can import as `crate::Broker`.
    let exports = paths_after("pub use ", &files(&["src/lib.rs"]).remove(0).1);
    let mut problems = BTreeSet::new();
    for (file, text) in files(&["src"]) {
        let stem = file.with_extension("");
        let parts = Vec::from_iter(stem.iter().skip(1).map(|part| part.to_str().unwrap()));
        if parts.contains(&"tests") || ["lib", "bin"].contains(&parts[0]) {
            continue;
        }
        let module = parts.join("::");
        let own = place(&module).unwrap_or_else(|| panic!("{module} needs a place in MODULES"));
        let code: String = (text.lines().take_while(|line| *line != "mod tests {"))
            .filter(|line| !line.trim().starts_with("//") && !line.contains(" use super::"))
            .collect();
        let parent = module.trim_end_matches("::mod").rsplit_once("::");
        let siblings = paths_after("use super::", &code).into_iter();
        let siblings = siblings.filter_map(|path| Some(format!("{}::{path}", parent?.0)));
        for path in paths_after("crate::", &code).into_iter().chain(siblings) {
            let name = format!("::{}", path.split(':').next().unwrap());
            let export = exports.iter().find(|export| export.ends_with(&name));
            let used = place(&path).or_else(|| place(export?));
            if used.is_some_and(|used| used < own) {
                problems.insert(format!("{} uses {path}, which is above it", file.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn only_calls_of_the_system_are_unsafe() {
    for (path, text) in files(&["src"]) {
        let code = text.lines().filter(|line| !line.trim().starts_with("//"));
        let is_unsafe = code
            .flat_map(|line| {
                line.split(|letter: char| !letter.is_alphanumeric() && !"_-".contains(letter))
            })
            .any(|word| word == "unsafe");
        let may_be = path.starts_with("src/sys/disk")
            || path.ends_with("clock.rs")
            || path.starts_with("src/bin/annals/system");
        assert!(!is_unsafe || may_be, "{} has unsafe code", path.display());
    }
}

#[test]
fn no_file_names_a_place_of_one_machine() {
    for (path, text) in files(&[
        "src",
        "docs",
        "examples",
        "benches",
        "tests",
        "fuzz",
        "Cargo.toml",
    ]) {
        for place in ["/home/", "/work/", "/root/"]
            .iter()
            .filter(|place| text.contains(**place))
        {
            assert!(
                path.ends_with("structure.rs"),
                "{} contains {place}",
                path.display()
            );
        }
    }
}

/// A test that sleeps is slow on a fast machine, and passes or fails by luck on a slow one.
#[test]
fn tests_sleep_only_through_their_support() {
    let mut problems = Vec::new();
    for (path, text) in files(&["src", "tests"]) {
        let is_exempt = path.starts_with("tests/support") || path.ends_with("structure.rs");
        if is_exempt || path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        // The unit tests of the cluster also have a `sleep` in simulated time, which is exact.
        let call = if path.starts_with("src") {
            "thread::sleep"
        } else {
            "sleep("
        };
        let mut is_test = path
            .iter()
            .any(|part| part == "tests" || part == "tests.rs");
        for (number, line) in (1..).zip(text.lines()) {
            is_test |= line == "mod tests {";
            let mut before_calls = line.match_indices(call).map(|(at, _)| &line[..at]);
            if is_test && before_calls.any(|before| !before.ends_with(char::is_alphabetic)) {
                problems.push(format!("{}:{number}", path.display()));
            }
        }
    }
    assert!(
        problems.is_empty(),
        "use tests/support/wait.rs or delay.rs instead of sleep: {problems:#?}"
    );
}

/// Each line of `docs/semantics.md` has a test with its number.
#[test]
fn each_line_of_the_semantics_has_a_test() {
    let page = files(&["docs/semantics.md"]).remove(0).1;
    let numbers = page
        .lines()
        .filter_map(|line| line.split_once(". ")?.0.parse::<u32>().ok());
    let tests = files(&["src", "tests"]);
    let named: Vec<u32> = tests
        .iter()
        .flat_map(|(_, text)| text.split("// SEMANTICS ").skip(1))
        .flat_map(|rest| {
            rest.lines()
                .next()
                .unwrap_or_default()
                .split([',', ':'])
                .map_while(|number| number.trim().parse().ok())
        })
        .collect();
    let missing: Vec<_> = numbers.filter(|number| !named.contains(number)).collect();
    assert!(
        missing.is_empty(),
        "no test names these lines of docs/semantics.md: {missing:?}"
    );
}

/// Each signature in `docs/api.md` is that of a public function. The test does not check which type has the function.
#[test]
fn each_signature_of_the_api_page_is_in_the_source() {
    // rustfmt breaks a long signature into lines, and adds a comma after the last parameter.
    let compact = |text: &str| {
        text.split_whitespace()
            .collect::<String>()
            .replace(",)", ")")
    };
    let mut source = BTreeSet::new();
    for (_, text) in files(&["src"]) {
        for rest in text.split("pub ").skip(1) {
            let start = rest
                .split_once('{')
                .filter(|(start, _)| start.contains("fn "));
            source.extend(start.map(|(signature, _)| compact(signature)));
        }
    }
    let page = files(&["docs/api.md"]).remove(0).1;
    let is_signature = |line: &str| {
        ["fn ", "const fn ", "async fn "]
            .iter()
            .any(|start| line.starts_with(*start))
    };
    let signatures: Vec<&str> = page
        .lines()
        .map(str::trim)
        .filter(|line| is_signature(line))
        .collect();
    assert!(
        signatures.len() > 50,
        "docs/api.md has only {} signatures",
        signatures.len()
    );
    let missing: Vec<_> = signatures
        .iter()
        .filter(|line| !source.contains(&compact(line)))
        .collect();
    assert!(
        missing.is_empty(),
        "these lines of docs/api.md are not in the source: {missing:#?}"
    );
}

/// Each public item has a first paragraph of under 15 words, and each public type has an example.
///
/// The lint `unreachable_pub` makes sure that `pub` means public.
#[test]
fn public_items_have_short_summaries_and_types_have_examples() {
    let mut problems = Vec::new();
    for (path, text) in files(&["src"])
        .iter()
        .filter(|(path, _)| !path.starts_with("src/bin") && !path.ends_with("macros.rs"))
    {
        // The comment and the attributes before this line, and the line that has opened its block.
        let (mut docs, mut blocks) = (Vec::new(), vec![""]);
        // rustfmt breaks a long `derive` into lines.
        let mut is_in_derive = false;
        for line in text.lines().map(str::trim) {
            if is_in_derive || line.starts_with("///") || line.starts_with("#[") {
                is_in_derive = line == "#[derive(" || is_in_derive && line != ")]";
                docs.push(line);
                continue;
            }
            let block = blocks[blocks.len() - 1];
            let is_pub = line.starts_with("pub ")
                && !line.starts_with("pub use ")
                && !line.starts_with("pub mod ");
            let is_pub = is_pub && !docs.contains(&"#[cfg(fuzzing)]");
            let is_setter = block == "setters! {" && line.contains(" => ");
            let needs_example = ["pub struct ", "pub enum "]
                .iter()
                .any(|start| is_pub && line.starts_with(start));
            if needs_example
                && !docs
                    .iter()
                    .any(|doc| doc.starts_with("/// ```") || doc.contains("example!("))
            {
                problems.push(format!("{}: no example: {line}", path.display()));
            }
            let words = docs
                .iter()
                .map_while(|doc| doc.strip_prefix("/// "))
                .flat_map(str::split_whitespace)
                .count();
            if words >= 15
                && (is_pub
                    || is_setter
                    || block.starts_with("pub enum ")
                    || block.starts_with("pub trait "))
            {
                problems.push(format!(
                    "{}: {words} words in the first line: {line}",
                    path.display()
                ));
            }
            blocks.truncate(blocks.len() - usize::from(line.starts_with('}')));
            blocks.extend(Some(line).filter(|line| line.ends_with('{')));
            docs.clear();
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Messages are for people. Code asks for the kind, the reason or the cause of an error.
#[test]
fn no_code_searches_the_message_of_an_error() {
    const SEARCHES: &[&str] = &[
        ".contains(",
        ".starts_with(",
        ".ends_with(",
        ".strip_",
        ".trim_",
        ".split",
        ".rsplit",
        ".find(",
        ".rfind(",
        ".matches(",
        ".replace",
        ".lines(",
        ".parse",
        "==",
        "!=",
    ];
    const ERRORS: &[&str] = &["error", "failure", "cause", "refusal", "source"];
    let mut problems = Vec::new();
    for (path, text) in files(&["src"]) {
        if path.iter().any(|part| part == "tests") || path.ends_with("tests.rs") {
            continue;
        }
        // Without white space, a chain of calls is one word, however rustfmt has broken it.
        let code: String = (text.lines().take_while(|line| *line != "mod tests {"))
            .filter(|line| !line.trim().starts_with("//"))
            .flat_map(str::split_whitespace)
            .collect();
        let mut messages = vec!["error.message".to_owned(), "failure.message".to_owned()];
        for error in ERRORS {
            let conversions = [
                format!("{error}.to_string()"),
                format!("format!(\"{{{error}}}\")"),
            ];
            for conversion in conversions {
                // The variables that hold a message.
                for (at, _) in code.match_indices(&format!("={conversion};")) {
                    messages.extend(code[..at].rsplit("let").next().map(str::to_owned));
                }
                messages.push(conversion);
            }
        }
        if path.extension().is_some_and(|extension| extension == "js") {
            messages.push("message".to_owned());
        }
        for message in messages.iter().filter(|it| code.contains(*it)) {
            let uses = SEARCHES.iter().map(|search| format!("{message}{search}"));
            for found in uses.filter(|search| code.contains(search)) {
                problems.push(format!("{}: {found}", path.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
