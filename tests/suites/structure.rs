//! Rules for the source text itself.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of the library from top to bottom. Each may use only itself and those below it.
const MODULES: &[&str] = &[
    "http",
    "kafka",
    "client",
    "protocol",
    "backup",
    "cluster",
    "streams",
    "transaction",
    "consumer",
    "producer",
    "table",
    "broker",
    "topology",
    "group",
    "dump",
    "typed",
    "topic",
    "partition",
    "log",
    "segment",
    "settings",
    "replication",
    "coordinator",
    "receipt",
    "schedule",
    "health",
    "record",
    "disk",
    "certificate",
    "clock",
    "wait",
    "error",
    "macros",
];

/// The modules of `cluster`, in the same order.
const CLUSTER_MODULES: &[&str] = &[
    "mod",
    "backend",
    "detach",
    "stored",
    "node",
    "bootstrap",
    "replicas",
    "controller",
    "disk_limit",
    "tombstones",
    "repair",
    "reads",
    "router",
    "status",
    "shards",
    "shard",
    "catch_up",
    "context",
    "raft",
    "raft/state_machine",
    "raft/log_store",
    "raft/network",
    "raft/snapshot",
    "raft/hard_state",
    "proposals",
    "damage",
    "metadata",
    "space",
    "addresses",
    "rpc",
    "events",
    "message",
    "description",
    "state",
    "state/catalog",
    "state/shard",
    "balance",
    "replica_log",
    "timing",
    "types",
    "sim_runtime",
    "command",
    "codec",
    "transport/tcp",
    "transport/guest",
    "transport/frames",
    "transport/tls",
    "transport/memory",
    "transport",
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

/// The names that follow on `crate::` in the code of a module, without its tests.
fn imports(text: &str) -> Vec<String> {
    let code: String = text
        .lines()
        .take_while(|line| *line != "#[cfg(test)]" && !line.starts_with("#[cfg(all(test"))
        .filter(|line| !line.trim().starts_with("//"))
        .collect();
    let mut names = Vec::new();
    for after in code.split("crate::").skip(1) {
        let (mut depth, mut name) = (0, String::new());
        for letter in after.chars() {
            match letter {
                '{' => depth += 1,
                '}' => depth -= 1,
                letter if letter.is_alphanumeric() || "_:".contains(letter) => name.push(letter),
                _ => {}
            }
            if depth <= 1 && !(letter.is_alphanumeric() || "_: {".contains(letter)) {
                names.push(
                    std::mem::take(&mut name)
                        .split(':')
                        .next()
                        .unwrap()
                        .to_owned(),
                );
                // The names in `crate::module::{..}` are those of that module.
                if depth == 0 || !after.starts_with('{') {
                    break;
                }
            }
        }
    }
    // A list that rustfmt has broken into lines ends with a comma.
    names.retain(|name| !name.is_empty());
    names
}

#[test]
fn imports_point_down() {
    let library = files(&["src/lib.rs"]).remove(0).1;
    // For example `Broker`, which the library exports from `broker`.
    let mut module_of = BTreeMap::new();
    for line in library.split("pub use ").skip(1) {
        let (module, names) = line.split(';').next().unwrap().split_once("::").unwrap();
        module_of.extend(
            names
                .split(|letter: char| !letter.is_alphanumeric())
                .map(|name| (name, module)),
        );
    }
    let place = |module: &str| MODULES.iter().position(|other| *other == module);
    for (path, text) in files(&["src"]) {
        let module = path
            .iter()
            .nth(1)
            .unwrap()
            .to_str()
            .unwrap()
            .trim_end_matches(".rs");
        let is_test = path.iter().any(|part| part == "tests");
        if is_test || ["lib", "bin", "tests"].contains(&module) {
            continue;
        }
        let own = place(module).unwrap_or_else(|| panic!("{module} needs a place in MODULES"));
        for name in imports(&text) {
            let used = module_of.get(&*name).copied().unwrap_or(&name);
            assert!(
                place(used).is_none_or(|used| used >= own),
                "{} uses {name}, which is above it",
                path.display()
            );
        }
    }
}

#[test]
fn imports_within_the_cluster_point_down() {
    let place = |module: &str| CLUSTER_MODULES.iter().position(|other| *other == module);
    for (path, text) in files(&["src/cluster"]) {
        let file = path.strip_prefix("src/cluster").unwrap().to_str().unwrap();
        let file = file.replace(std::path::MAIN_SEPARATOR, "/");
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
        if module.starts_with("tests") {
            continue;
        }
        let own =
            place(module).unwrap_or_else(|| panic!("{module} needs a place in CLUSTER_MODULES"));
        for line in text.lines().filter(|line| !line.trim().starts_with("//")) {
            assert!(
                !line.starts_with("use super::"),
                "{file} has to import by whole paths"
            );
            let Some((_, import)) = line.split_once("crate::cluster::") else {
                continue;
            };
            // The longest prefix that names a module. If there is none, the item is from `mod.rs`.
            let import = import.replace("::", "/");
            let mut prefixes = import.rmatch_indices('/').map(|(end, _)| &import[..end]);
            let used = prefixes.find_map(place).unwrap_or(0);
            assert!(
                used >= own,
                "{file} uses {}, which is above it",
                CLUSTER_MODULES[used]
            );
        }
    }
}

/// What the log offers to a cluster, it describes in its own terms.
#[test]
fn the_log_has_no_word_of_the_cluster() {
    for (path, text) in files(&["src/log"]) {
        let text = text.to_lowercase();
        for word in ["cluster", "replica", "shard"] {
            assert!(!text.contains(word), "{} says {word}", path.display());
        }
    }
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
        let may_be = path.starts_with("src/disk")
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
    let source: String = files(&["src"])
        .iter()
        .map(|(_, text)| compact(text))
        .collect();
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
        .filter(|line| !source.contains(&compact(&format!("pub {line} {{"))))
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
        for message in &messages {
            let uses = SEARCHES.iter().map(|search| format!("{message}{search}"));
            for found in uses.filter(|search| code.contains(search)) {
                problems.push(format!("{}: {found}", path.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
