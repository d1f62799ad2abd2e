//! Confirmation prompts, and the `--yes` option that skips them.

use crate::output::error::CommandError;
use std::io::{self, BufRead, IsTerminal, Write};

/// The `--yes` option of the commands that prompt for confirmation.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Confirmation {
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub(crate) yes: bool,
}

impl Confirmation {
    /// Prompts with `question`, and fails unless the user agrees. Succeeds without a prompt if
    /// standard input is not a terminal.
    pub(crate) fn prompt_on_terminal(self, question: &str) -> Result<(), CommandError> {
        if self.yes || !io::stdin().is_terminal() {
            return Ok(());
        }
        prompt(question, io::stdin().lock(), io::stderr())
    }

    /// Prompts with `question`, and fails unless the user agrees. Without a terminal, the error
    /// tells the user to pass `--yes` to perform `action`.
    pub(crate) fn require(self, question: &str, action: &str) -> Result<(), CommandError> {
        if !self.yes && !io::stdin().is_terminal() {
            let message = format!("cannot prompt for confirmation without a terminal; pass --yes to {action}");
            return Err(CommandError::Usage(message));
        }

        self.prompt_on_terminal(question)
    }
}

fn prompt(question: &str, mut input: impl BufRead, mut output: impl Write) -> Result<(), CommandError> {
    write!(output, "{question} [y/N] ").and_then(|()| output.flush()).map_err(CommandError::Output)?;

    let mut line = String::new();
    let read = input.read_line(&mut line);
    read.map_err(|error| CommandError::Failed(format!("failed to read the confirmation: {error}")))?;

    match line.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::Failed("aborted; nothing was changed".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_yes_confirms() {
        for (line, confirms) in [("y\n", true), (" YES\n", true), ("n\n", false), ("\n", false), ("", false)] {
            let mut shown: Vec<u8> = Vec::new();
            assert_eq!(prompt("Drop?", line.as_bytes(), &mut shown).is_ok(), confirms, "{line:?}");
            assert_eq!(String::from_utf8_lossy(&shown), "Drop? [y/N] ");
        }
    }
}
