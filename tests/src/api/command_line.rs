//! Runs the `atoll` CLI as a subprocess and captures its exit code and output.

use crate::support::processes::{binary_path, signal};
use rustix::process::Signal;
use serde_json::Value;
use std::future::pending;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(100);

/// Runs `atoll` commands against one coordinator.
#[derive(Debug, Clone)]
pub struct CommandLine {
    url: String,
    timeout: Duration,
}

/// The exit code and captured output of a finished command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// The exit code, or -1 if a signal terminated the process.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
    /// The command and its arguments, for assertion messages.
    command_line: String,
}

impl CommandLine {
    /// Creates a runner for the coordinator at the base URL `url`.
    pub fn new(url: &str) -> Self {
        Self { url: url.to_owned(), timeout: COMMAND_TIMEOUT }
    }

    /// Sets the time after which a command fails the test. The default is 100 s.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the coordinator's base URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Runs a command with empty standard input.
    pub async fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_input(arguments, "").await
    }

    /// Runs a command with `input` on its standard input.
    pub async fn run_with_input(&self, arguments: &[&str], input: impl AsRef<[u8]>) -> CommandOutput {
        self.execute(Stdio::piped(), arguments, input, pending()).await
    }

    /// Runs a command whose standard output is a broken pipe, as after `| head` has exited.
    pub async fn run_with_closed_stdout(&self, arguments: &[&str]) -> CommandOutput {
        let (_, writer) = std::io::pipe().expect("failed to create a pipe");
        self.execute(writer.into(), arguments, "", pending()).await
    }

    /// Runs a command and sends it SIGINT (Ctrl-C) when `trigger` completes.
    pub async fn run_and_interrupt(&self, arguments: &[&str], trigger: impl Future<Output = ()>) -> CommandOutput {
        self.execute(Stdio::piped(), arguments, "", trigger).await
    }

    async fn execute(
        &self,
        stdout: Stdio,
        arguments: &[&str],
        input: impl AsRef<[u8]>,
        ctrl_c: impl Future<Output = ()>,
    ) -> CommandOutput {
        let mut command = Command::new(binary_path("atoll"));
        command.env("ATOLL_URL", &self.url).env_remove("RUST_LOG").args(arguments).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(stdout).stderr(Stdio::piped());
        let command_line = format!("atoll {}", arguments.join(" "));
        let mut child = command.spawn().expect("failed to spawn atoll");
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let input = input.as_ref().to_vec();
        // Write the input concurrently with reading the output. A command may print before it has
        // read all input, or may not read it at all.
        let stdin_writer = tokio::spawn(async move { drop(stdin.write_all(&input).await) });
        let pid = child.id().expect("the child has not been reaped yet");
        let mut exit = std::pin::pin!(tokio::time::timeout(self.timeout, child.wait_with_output()));
        let output = tokio::select! {
            output = &mut exit => output,
            () = ctrl_c => {
                signal(pid, Signal::INT);
                exit.await
            }
        };
        let output = output.unwrap_or_else(|_| panic!("{command_line}: timed out"));
        let output = output.unwrap_or_else(|error| panic!("{command_line}: {error}"));
        stdin_writer.abort();
        CommandOutput::new(command_line, &output)
    }

    /// Runs a command with `--json`, asserts that it succeeds, and returns the parsed output.
    pub async fn json(&self, arguments: &[&str]) -> Value {
        let arguments: Vec<&str> = arguments.iter().copied().chain(["--json"]).collect();
        self.run(&arguments).await.expect(0).json()
    }
}

impl CommandOutput {
    /// Wraps the output of any command. `command_line` names it in assertion messages.
    pub fn new(command_line: String, output: &std::process::Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();

        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
            command_line,
        }
    }

    /// Asserts that the command exited with this code.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{}: {}\n{}", self.command_line, self.stdout, self.stderr);
        self
    }

    /// Asserts that standard output contains every fragment.
    #[track_caller]
    pub fn expect_stdout(&self, fragments: &[&str]) -> &Self {
        for fragment in fragments {
            assert!(
                self.stdout.contains(fragment),
                "{}: `{fragment}` not found in stdout: {}",
                self.command_line,
                self.stdout
            );
        }
        self
    }

    /// Asserts that standard error contains every fragment.
    #[track_caller]
    pub fn expect_stderr(&self, fragments: &[&str]) -> &Self {
        for fragment in fragments {
            assert!(
                self.stderr.contains(fragment),
                "{}: `{fragment}` not found in stderr: {}",
                self.command_line,
                self.stderr
            );
        }
        self
    }

    /// Parses standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| {
            panic!("{}: invalid JSON: {error}: {}\n{}", self.command_line, self.stdout, self.stderr)
        })
    }
}

/// Converts a path to a command-line argument.
pub fn path_arg(path: &Path) -> &str {
    path.to_str().expect("test paths are valid UTF-8")
}
