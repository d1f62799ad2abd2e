//! The environment in which the agent runs PostgreSQL's binaries.

use std::process::Command;

/// Isolates a PostgreSQL binary from the agent's environment: removes the `PG*` variables, sets the
/// C locale, and uses `/` as the home and working directory.
pub(crate) fn clean_environment(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("PG") {
            command.env_remove(name);
        }
    }

    // As a replication client, PostgreSQL looks for a client certificate in `$HOME`. It
    // may have no access to the agent user's home directory.
    command.env("LC_ALL", "C").env("HOME", "/").current_dir("/");
}
