//! `license-node person` and `license-node link`: who may use the pages, and how they sign in.

use std::io::Write;

use clap::{Args, Subcommand};
use leasehold_help::script::{Code, say};
use leasehold_office::access::StaffRole;
use leasehold_office::calendar::timestamp;
use leasehold_office::operations::Office;
use leasehold_office::store::people::SignInKind;

use super::console::Console;
use super::listing::{ListOptions, Listing};

#[derive(Subcommand)]
pub(crate) enum PersonCommand {
    /// Adds a person, or changes the role of a known one.
    Add {
        /// A login name or a mail address. With an identity proxy, the name that the proxy sends.
        name: String,
        /// What the person may change. Every role may read everything.
        #[arg(long)]
        role: StaffRole,
    },
    /// Lists the people and their roles.
    List(ListOptions),
    /// Removes a person, whose links and sessions end at once.
    Remove {
        /// The name, as `license-node person list` shows it.
        name: String,
    },
}

#[derive(Args)]
pub(crate) struct LinkOptions {
    /// The name, as `license-node person list` shows it.
    name: String,
    /// Where browsers reach the pages.
    #[arg(long, env = "LICENSE_NODE_OFFICE_URL", default_value = "http://127.0.0.1:7502", value_parser = parse_origin)]
    url: String,
}

pub(super) async fn run(
    office: &Office,
    command: &PersonCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        PersonCommand::Add { name, role } => {
            let name = office.save_person(name, *role).await?;
            Ok(writeln!(out, "{name} has the role {}", role.as_str())?)
        }
        PersonCommand::List(options) => {
            let mut listing = Listing::new(&["name", "role", "added_at"], options.json, out);
            for person in office.people().await? {
                let added_at = timestamp(person.added_at).to_string();
                listing.add_row([
                    person.name.into(),
                    person.role.as_str().into(),
                    added_at.into(),
                ])?;
            }
            listing.finish()
        }
        PersonCommand::Remove { name } => {
            office.remove_person(name).await?;
            Ok(writeln!(out, "{name} is removed, and signed out")?)
        }
    }
}

pub(super) async fn print_link(
    office: &Office,
    options: &LinkOptions,
    out: &mut Console,
) -> anyhow::Result<()> {
    let secret = office.make_link(&options.name).await?;
    let link = format!("{}/sign-in?link={secret}", options.url);
    writeln!(out, "{link}")?;
    out.set_field("link", link);
    let minutes = SignInKind::Link.lifetime_s() / 60;
    say(Code::Note, &format!("the link works once, within {minutes} minutes"));
    Ok(())
}

fn parse_origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim_end_matches('/');
    let host = ["https://", "http://"].iter().find_map(|scheme| origin.strip_prefix(scheme));
    if host.is_none_or(|host| host.contains(['/', '?', '#', ' '])) {
        return Err("expected a URL without a path, such as https://office.vendor.example");
    }
    Ok(origin.to_owned())
}
