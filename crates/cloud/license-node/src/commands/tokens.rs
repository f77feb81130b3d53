//! `license-node token`: adds, lists and revokes the tokens of the HTTP API.

use std::io::Write;

use clap::{Subcommand, value_parser};
use leasehold_help::script::{Code, say};
use leasehold_office::access::StaffRole;
use leasehold_office::calendar::timestamp;
use leasehold_office::operations::Office;
use leasehold_office::text::quoted;

use super::console::Console;
use super::listing::{ListOptions, Listing};

#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Makes a token, and shows it this one time.
    Add {
        /// The system that uses the token, such as `crm`. Events name it as their author.
        name: String,
        /// What the token may change. Each role may read everything.
        #[arg(long)]
        role: StaffRole,
        /// For how many days the token is valid. Without this, it doesn't expire.
        #[arg(long, value_name = "DAYS", value_parser = value_parser!(u16).range(1..))]
        days: Option<u16>,
    },
    /// Lists the names and roles of the tokens.
    List(ListOptions),
    /// Deletes a token. All servers reject it at once.
    Revoke {
        /// The token's name, as `license-node token list` shows it.
        name: String,
    },
}

pub(super) async fn run(
    office: &Office,
    command: &TokenCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        TokenCommand::Add { name, role, days } => {
            let tokens = office.tokens().await?;
            if tokens
                .iter()
                .any(|token| token.name == *name && token.role == *role && !token.has_expired())
            {
                let text = format!(
                    "the token {} exists, and can't be shown again: for another one, revoke it first",
                    quoted(name)
                );
                say(Code::SecretNotRepeated, &text);
                return Ok(());
            }
            let secret = office.add_token(name, *role, *days).await?;
            out.set_field("token", secret.as_str());
            Ok(writeln!(out, "{secret}")?)
        }
        TokenCommand::List(options) => {
            let headers = ["name", "role", "state", "made_at", "expires_at"];
            let mut listing = Listing::new(&headers, options.json, out);
            for token in office.tokens().await? {
                listing.add_row([
                    token.name.as_str().into(),
                    token.role.as_str().into(),
                    if token.has_expired() { "expired" } else { "valid" }.into(),
                    timestamp(token.made_at).to_string().into(),
                    token.expires_at.map(|time| timestamp(time).to_string()).into(),
                ])?;
            }
            listing.finish()
        }
        TokenCommand::Revoke { name } => {
            office.revoke_token(name).await?;
            Ok(writeln!(out, "revoked token {}", quoted(name))?)
        }
    }
}
