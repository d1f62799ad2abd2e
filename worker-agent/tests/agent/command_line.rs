//! Tests the agent's command line: configuration overrides, and the errors for invalid settings and
//! unusable PostgreSQL installations.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const VALID_CONFIG: &str = "name = \"w1\"\nmode = \"managed\"\nlisten = \"127.0.0.1:7801\"\n\
    coordinators = [\"http://127.0.0.1:7750\"]\ncluster_secret_file = \"/x/s\"\npostgres_password_file = \"/x/p\"\n\
    [postgres]\ndata_dir = \"/x/w1\"\nport = 7900\n";

fn run_agent(arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_atoll-agent"));
    command.args(arguments).envs(environment.iter().copied()).output().unwrap()
}

fn write_config(directory: &Path, text: &str) -> PathBuf {
    let path = directory.join("agent.toml");
    std::fs::write(&path, text).unwrap();
    path
}

#[test]
fn environment_overrides_config_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = write_config(directory.path(), VALID_CONFIG);
    let arguments = ["config", "--config", path.to_str().unwrap(), "--pg-bin", "/x/bin"];
    let environment = [
        ("ATOLL_AGENT__POSTGRES__SHARED_BUFFERS_MB", "32"),
        ("ATOLL_AGENT__NAME", "w2"),
        ("ATOLL_AGENT__COORDINATORS", "http://127.0.0.1:1,http://127.0.0.1:2"),
    ];
    let output = run_agent(&arguments, &environment);
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for line in ["name = \"w2\"", "shared_buffers_mb = 32", "port = 7900", "bin = \"/x/bin\"", ":1\", \"http"] {
        assert!(stdout.contains(line), "{line}\n{stdout}");
    }
}

#[test]
fn invalid_setting_is_rejected_and_named_in_the_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = write_config(directory.path(), VALID_CONFIG);
    let arguments = ["config", "--config", path.to_str().unwrap()];
    for (environment, expected) in [
        (("ATOLL_AGENT__POSTGRES__COLOUR", "red"), "colour"),
        (("ATOLL_AGENT__LISTEN", "0.0.0.0:7801"), "insecure"),
        (("ATOLL_AGENT__POSTGRES__PORT", "x"), "port"),
    ] {
        let output = run_agent(&arguments, &[environment]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && stderr.contains(expected), "{expected}: {stderr}");
    }
}

#[test]
fn postgres_of_another_major_version_is_rejected() {
    let lookup = run_agent(&["--log", "warn", "pg"], &[]);
    assert!(lookup.status.success(), "{}", String::from_utf8_lossy(&lookup.stderr));
    let bin_dir = String::from_utf8(lookup.stdout).unwrap();
    let output = run_agent(&["--log", "warn", "pg", "--major", "99", "--pg-bin", bin_dir.trim()], &[]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && stderr.contains("cannot read data initialized by 99"), "{stderr}");
    let output = run_agent(&["--log", "warn", "pg", "--major", "99"], &[("ATOLL_PG_BIN", "")]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && stderr.contains("postgresql-99-pgvector"), "{stderr}");
}

#[test]
fn missing_bin_directory_is_named_in_the_error() {
    let output = run_agent(&["--log", "warn", "pg", "--no-fetch", "--pg-bin", "/nonexistent/bin"], &[]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && stderr.contains("/nonexistent/bin"), "{stderr}");
}
