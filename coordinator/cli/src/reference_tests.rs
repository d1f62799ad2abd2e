//! Verifies that `docs/reference/cli.md` matches the `--help` text of every command. If
//! `ATOLL_WRITE_DOCS` is set, the test regenerates the page between its marker comments instead.

#![allow(clippy::unwrap_used)]

use crate::cli::Cli;
use clap::{Command, CommandFactory};

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
const BEGIN_MARKER: &str = "<!-- atoll help -->\n";
const END_MARKER: &str = "<!-- atoll help: end -->";

/// Appends a Markdown section for `command` and for each of its subcommands. `depth` is 0 for the
/// root command, which is the only one that shows the global options.
fn append_help(markdown: &mut String, command: &Command, full_name: &str, depth: usize) {
    let mut documented = command.clone().mut_args(|arg| {
        let is_hidden = arg.is_hide_set() || (depth > 0 && arg.is_global_set());
        // The page must not depend on the environment, which also sets the default of `--url`.
        let arg = if arg.get_id().as_str() == "url" { arg.hide_default_value(true) } else { arg };
        arg.hide(is_hidden).hide_env_values(true)
    });
    let help = documented.render_long_help().to_string();
    let help = help.lines().map(str::trim_end).collect::<Vec<&str>>().join("\n");
    let heading = if depth < 2 { "##" } else { "###" };
    markdown.push_str(&format!("{heading} {full_name}\n\n```text\n{help}\n```\n\n"));
    for subcommand in command.get_subcommands() {
        append_help(markdown, subcommand, &format!("{full_name} {}", subcommand.get_name()), depth + 1);
    }
}

#[test]
fn reference_matches_the_help_texts() {
    let mut command = Cli::command().disable_help_subcommand(true).propagate_version(false);
    command.build();
    let mut generated = String::from("\n");
    append_help(&mut generated, &command, "atoll", 0);

    let page = std::fs::read_to_string(PAGE_PATH).unwrap();
    let (before, rest) = page.split_once(BEGIN_MARKER).unwrap();
    let (documented, after) = rest.split_once(END_MARKER).unwrap();
    if std::env::var_os("ATOLL_WRITE_DOCS").is_some() {
        std::fs::write(PAGE_PATH, format!("{before}{BEGIN_MARKER}{generated}{END_MARKER}{after}")).unwrap();
        return;
    }
    assert!(
        documented == generated,
        "docs/reference/cli.md is out of date; run ATOLL_WRITE_DOCS=1 cargo test -p atoll --bin atoll reference_tests"
    );
}
