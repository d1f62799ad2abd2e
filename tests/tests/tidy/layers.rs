//! Rules for the direction of imports, between crates and between a crate's modules.

use crate::assert_no_violations;
use crate::source::{Source, dependencies, is_identifier_char, production_sources, word_start_offsets};

/// Each crate's directory, and its dependencies within the workspace in alphabetical order.
const CRATE_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("text", &["atoll-proto"]),
    ("common", &["atoll-proto"]),
    ("clients/rust", &["atoll-common", "atoll-proto"]),
    ("coordinator/core", &["atoll-proto", "atoll-text"]),
    ("coordinator/fairness", &["atoll-core", "atoll-proto"]),
    ("coordinator/postgres", &["atoll-common", "atoll-core", "atoll-fairness", "atoll-proto", "atoll-text"]),
    ("coordinator/raft", &["atoll-common", "atoll-core", "atoll-proto"]),
    ("coordinator", &["atoll-common", "atoll-core", "atoll-fairness", "atoll-postgres", "atoll-proto", "atoll-raft"]),
    ("coordinator/cli", &["atoll-client", "atoll-common", "atoll-coordinator", "atoll-proto", "atoll-raft"]),
    ("worker-agent/index", &["atoll-proto", "atoll-text"]),
    ("worker-agent", &["atoll-common", "atoll-index", "atoll-proto", "atoll-text"]),
    ("bench", &["atoll-client", "atoll-common", "atoll-proto"]),
    ("tests", &["atoll-client", "atoll-common", "atoll-proto"]),
];

/// A crate's modules, from the top layer to the bottom layer.
///
/// A module may import only modules of lower layers, and none of its own layer. `lib.rs`, `main.rs`
/// and tests may import any module.
type Layers = &'static [&'static [&'static str]];

/// Each crate's source directory and its layers.
const MODULE_LAYERS: &[(&str, Layers)] = &[
    ("proto/src", &[&["internal"], &["api"], &["types"]]),
    (
        "coordinator/core/src",
        &[
            &["diagnostics", "search"],
            &["routing", "consistency", "fairness", "restore", "recovery"],
            &["catalog"],
            &["moves", "failover", "rebalance", "filter"],
        ],
    ),
    (
        "coordinator/src",
        &[
            &["server"],
            &["http"],
            &["control"],
            &["recall"],
            &["search", "write", "read"],
            &["cache", "embedding"],
            &["routing"],
            &["agents"],
            &["consistency", "auth", "traces"],
            &["config", "telemetry"],
        ],
    ),
    ("coordinator/postgres/src", &[&["sql"], &["pool"]]),
    ("coordinator/cli/src", &[&["cli"], &["dev"], &["commands"], &["output"]]),
    (
        "bench/src",
        &[&["run"], &["args"], &["measure"], &["report"], &["systems", "servers"], &["workload"], &["corpus"]],
    ),
    (
        "worker-agent/src",
        &[
            &["agent"],
            &["http", "registration", "restore"],
            &["moves", "replication"],
            &["archive", "indexes", "stats"],
            &["schema"],
            &["server"],
            &["state"],
            &["postgres"],
            &["config", "telemetry"],
        ],
    ),
];

#[test]
fn crates_have_the_declared_workspace_dependencies() {
    for (directory, expected) in CRATE_DEPENDENCIES {
        let mut actual = dependencies(directory);
        actual.retain(|name| name.starts_with("atoll"));
        assert_eq!(actual, *expected, "{directory}");
    }
}

#[test]
fn modules_import_only_lower_layers() {
    let violations: Vec<String> =
        MODULE_LAYERS.iter().flat_map(|(directory, layers)| layering_violations(directory, layers)).collect();
    assert_no_violations("a module may import only the layers below it in MODULE_LAYERS", &violations);
}

fn layering_violations(directory: &str, layers: Layers) -> Vec<String> {
    let is_crate_root = |source: &Source| ["lib", "main"].contains(&module_path(directory, source).as_str());
    let (roots, files): (Vec<Source>, Vec<Source>) = production_sources(directory).into_iter().partition(is_crate_root);
    let reexports: Vec<String> = roots.iter().flat_map(|root| reexported_paths(&root.code)).collect();
    let mut violations = Vec::new();
    for module in layers.iter().copied().flatten() {
        if !files.iter().any(|source| is_within(&module_path(directory, source), module)) {
            violations.push(format!("{directory}: the module {module} does not exist"));
        }
    }
    for source in &files {
        let importer = module_path(directory, source);
        for path in imported_paths(&importer, &source.code) {
            let path = resolve_reexport(&path, &reexports);
            match (find_layer(layers, &importer), find_layer(layers, path)) {
                (Some(from), Some(to)) if from == to || from.depth < to.depth => {}
                (Some(_), Some(_)) => violations.push(format!("{}: imports {path}", source.path)),
                (Some(_), None) => violations.push(format!("{}: imports {path}, which has no layer", source.path)),
                (None, _) => violations.push(format!("{}: has no layer", source.path)),
            }
        }
    }
    violations.dedup();
    violations
}

/// An entry of a [`Layers`] table.
#[derive(PartialEq, Eq)]
struct LayerEntry {
    /// The layer's index, which is 0 for the top layer.
    depth: usize,
    module: &'static str,
}

fn find_layer(layers: Layers, path: &str) -> Option<LayerEntry> {
    layers.iter().enumerate().find_map(|(depth, modules)| {
        let module = modules.iter().find(|module| is_within(path, module))?;
        Some(LayerEntry { depth, module })
    })
}

fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Returns the path of a file's module without `crate::`, such as `sql::knn`.
fn module_path(directory: &str, source: &Source) -> String {
    let relative = source.path.strip_prefix(directory).unwrap().trim_start_matches('/');
    relative.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::")
}

/// Returns the paths that the crate root re-exports.
fn reexported_paths(root_code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for statement in root_code.split("\npub use ").skip(1) {
        expand_use_tree("", statement.trim_start_matches("crate::"), &mut paths);
    }
    paths
}

/// Returns the path of an item's definition if `path` is a re-export of the crate root.
fn resolve_reexport<'a>(path: &'a str, reexports: &'a [String]) -> &'a str {
    let item = path.split("::").next();
    reexports.iter().find(|reexport| reexport.rsplit("::").next() == item).map_or(path, String::as_str)
}

/// Returns the `crate::` and `super::` paths in `code`, relative to the crate root.
fn imported_paths(module: &str, code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for offset in word_start_offsets(code, "crate::").chain(word_start_offsets(code, "super::")) {
        let (before, text) = code.split_at(offset);
        if before.ends_with("::") {
            continue;
        }
        let base: Vec<&str> = module.split("::").chain(enclosing_inline_module(before)).collect();
        let mut written = Vec::new();
        expand_use_tree("", text, &mut written);
        paths.extend(written.iter().map(|path| absolute_path(&base, path)));
    }
    paths
}

/// Returns the name of the top-level `mod name { ... }` that is still open at the end of `code`.
fn enclosing_inline_module(code: &str) -> Option<&str> {
    let last_unindented = code.lines().rfind(|line| line.starts_with(|c: char| !c.is_whitespace()))?;
    Some(last_unindented.strip_suffix(" {")?.rsplit_once("mod ")?.1)
}

/// Resolves `crate` and `super` in a path that occurs in the module `base`.
fn absolute_path(base: &[&str], path: &str) -> String {
    let mut segments = base.to_vec();
    for segment in path.split("::") {
        match segment {
            "crate" => segments.clear(),
            "super" => segments.truncate(segments.len().saturating_sub(1)),
            name => segments.push(name),
        }
    }
    segments.join("::")
}

/// Adds the paths of the `use` tree at the start of `text` to `paths`, and returns the rest.
fn expand_use_tree<'a>(prefix: &str, text: &'a str, paths: &mut Vec<String>) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = rest.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if let Some(after_group) = rest.strip_prefix('}') {
                return after_group;
            }
            rest = expand_use_tree(prefix, rest, paths);
            // Skips a `*` or an alias.
            rest = &rest[rest.find([',', '}']).unwrap()..];
        }
    }
    let (name, rest) = text.split_at(text.find(|c| !is_identifier_char(c)).unwrap_or(text.len()));
    match rest.strip_prefix("::") {
        Some(rest) => expand_use_tree(&format!("{prefix}{name}::"), rest, paths),
        None => {
            paths.push(format!("{prefix}{name}"));
            rest
        }
    }
}

#[test]
fn nested_relative_and_reexported_paths_are_resolved() {
    let code = "use crate::{a::{B, C as D},\n e,\n};\nfn f() { super::super::g::h(); super::i(); }";
    assert_eq!(imported_paths("x::y", code), ["a::B", "a::C", "e", "g::h", "x::i"]);
    assert_eq!(imported_paths("x", "mod y {\n    use super::A;\n}\nuse super::b;"), ["x::A", "b"]);
    let reexports = reexported_paths("mod a;\npub use a::b::{C, D};");
    assert_eq!(resolve_reexport("D::new", &reexports), "a::b::D");
    assert_eq!(resolve_reexport("e::F", &reexports), "e::F");
}
