//! `atoll sql grant`, `revoke` and `list`.

use crate::commands::admin::keys::parse_lifetime_seconds;
use crate::commands::confirm::Confirmation;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_table, or_dash};
use atoll_client::Client;
use atoll_proto::SqlLoginName;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::sql::{
    CreateSqlLoginRequest, CreateSqlLoginResponse, PendingGroup, RemoveSqlLoginResponse, SQL_LOGINS_PATH, SqlLoginInfo,
    SqlLoginList,
};

/// The subcommands of `atoll sql` that manage logins.
#[derive(Debug, clap::Subcommand)]
pub(super) enum LoginCommand {
    /// Create a read-only SQL login and print its password, which cannot be shown again.
    ///
    /// Waits until every group has applied the login. Exits with status 1, and names the groups, if
    /// some have not. Their agents keep trying.
    Grant {
        /// Name of the login: lowercase letters, digits and underscores.
        #[arg(value_parser = parse_login_name)]
        name: SqlLoginName,
        /// Confirm that the login may read every namespace. A login cannot be limited to one tenant:
        /// use an API key for that.
        #[arg(long, required = true)]
        all_namespaces: bool,
        /// Lifetime of the login, such as 12h or 30d, up to 10 years. By default it never expires.
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime_seconds)]
        expires_in: Option<u64>,
    },
    /// Revoke a SQL login and end its sessions.
    ///
    /// Exits with status 1, and names the groups, if some have not applied the change yet.
    Revoke {
        /// Name of the login (see `atoll sql list`).
        #[arg(value_parser = parse_login_name)]
        name: SqlLoginName,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// List SQL logins.
    List,
}

impl LoginCommand {
    pub(super) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::Grant { name, all_namespaces, expires_in } => {
                let step = format!("choose another name, or revoke the login first: atoll sql revoke {name}");
                let body = CreateSqlLoginRequest { name, all_namespaces, expires_in_seconds: expires_in };
                let response = client.post(SQL_LOGINS_PATH, &body).await.map_err(CommandError::from);
                let response =
                    response.map_err(|error| error.with_next_step(ProblemCode::AlreadyExists, Some(step)))?;

                output.print_response(&response, |created: CreateSqlLoginResponse| render_created(&created))?;
                let created: CreateSqlLoginResponse = response.json()?;
                check_applied(&created.pending, "the login exists, but cannot read everything yet")
            }
            Self::Revoke { name, confirmation } => {
                confirmation.prompt_on_terminal(&format!("Revoke SQL login {name} and end its sessions?"))?;
                let response = client.delete(&login_path(&name)).await?;

                output.print_response(&response, |_: RemoveSqlLoginResponse| format!("revoked SQL login {name}"))?;
                let removed: RemoveSqlLoginResponse = response.json()?;
                check_applied(&removed.pending, "the login is revoked, but may still work")
            }
            Self::List => {
                let response = client.get(SQL_LOGINS_PATH).await?;
                output.print_response(&response, |list: SqlLoginList| logins_table(&list.logins))
            }
        }
    }
}

pub(super) fn parse_login_name(text: &str) -> Result<SqlLoginName, &'static str> {
    SqlLoginName::parse(text).ok().ok_or("expected 1 to 48 lowercase letters, digits or underscores, a letter first")
}

pub(super) fn login_path(name: &SqlLoginName) -> String {
    format!("{SQL_LOGINS_PATH}/{name}")
}

/// Fails with `summary` and the reasons if any group is pending.
pub(super) fn check_applied(pending: &[PendingGroup], summary: &str) -> Result<(), CommandError> {
    if pending.is_empty() {
        return Ok(());
    }

    let groups: Vec<String> =
        pending.iter().map(|pending| format!("  {}: {}", pending.group, pending.reason)).collect();
    Err(CommandError::Failed(format!("{summary} on these groups, whose agents keep trying:\n{}", groups.join("\n"))))
}

fn render_created(CreateSqlLoginResponse { login, password, .. }: &CreateSqlLoginResponse) -> String {
    format!(
        "{password}\n\ncreated SQL login {} (PostgreSQL user {}); store the password safely, because it \
         cannot be shown again",
        login.name, login.role
    )
}

fn logins_table(logins: &[SqlLoginInfo]) -> String {
    if logins.is_empty() {
        return "no SQL logins exist; create one with `atoll sql grant`".to_owned();
    }

    let rows = logins.iter().map(|login| {
        let expires = or_dash(login.expires_at.as_deref());
        [login.name.to_string(), login.role.clone(), login.created_at.clone(), expires]
    });
    format_table(&["LOGIN", "USER", "CREATED", "EXPIRES"], rows)
}
