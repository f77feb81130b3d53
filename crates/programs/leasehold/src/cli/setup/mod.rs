//! `leasehold setup`: writes all files of a cluster into one [folder], and later adds and removes hosts and fleets. It
//! changes nothing at the running cluster, and says which commands follow there.

pub(super) mod clients;
pub(super) mod folder;
mod hosts;
mod nodes;
pub(super) mod plan;
pub(super) mod running;

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use futures::future::join_all;
use leasehold_authority::Authorities;
use leasehold_display::{format_list, quote_for_shell};
use leasehold_server::config::{DEFAULT_ADMIN_PORT, RevokedFile, read_vendor_key};
use leasehold_types::file_text::parse_output_path;
use leasehold_wire::v1;
use serde::Serialize;

use self::folder::{DEFAULT_FOLDER, FIRST_FLEET, Folder, VENDOR_KEY_FILE, folder_option};
use self::hosts::{Host, MAX_HOSTS};
use self::nodes::{NODE_FILE, NodeFile};
use self::plan::Plan;
use self::running::refusal;
use super::certs::issue::{parse_client_name, parse_host, parse_profile_name};
use super::preview::DRY_RUN_LINE;
use super::print::{Code, Effect, print_notice};
use super::profile::read_text;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct SetupOptions {
    /// Each node's host name or IP address, and its data center, such as a.example=east. Add `,witness` for a node
    /// that only votes. Hosts of earlier runs stay.
    #[arg(value_name = "HOST=SITE")]
    hosts: Vec<Host>,
    /// Adds a folder for a fleet of engines, with a certificate of this name. May be repeated.
    #[arg(long, value_name = "NAME", value_parser = parse_client_name)]
    fleet: Vec<String>,
    /// Removes a host or a fleet from the folder. May be repeated.
    #[arg(long, value_name = "HOST|FLEET")]
    remove: Vec<String>,
    /// The folder for the files. Keep it safe, because it has the cluster's secrets. Each cluster needs its own.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_FOLDER, value_parser = parse_output_path)]
    out: PathBuf,
    /// The public key that your vendor gives you. Only the first run needs it.
    #[arg(long, value_name = "FILE")]
    trust: Option<PathBuf>,
    /// The name of your profile. Only the first run can choose it. Default: `production`.
    #[arg(long, value_name = "NAME", value_parser = parse_profile_name)]
    profile: Option<String>,
    /// Changes nothing, and lists the files that would change.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Default, Serialize)]
struct SetupOutput {
    hosts: Vec<String>,
    new_hosts: Vec<String>,
    removed_hosts: Vec<String>,
    new_fleets: Vec<String>,
    removed_fleets: Vec<String>,
    /// The files that are new, have changed, or are deleted.
    files: Vec<PathBuf>,
    /// What is left to do at the running cluster.
    commands: Vec<String>,
    /// Whether a running node has accepted the folder.
    confirmed: bool,
}

/// One run: the folder as it will be, and how it gets there.
struct Setup {
    folder: Folder,
    plan: Plan,
    result: SetupOutput,
    /// The nodes of the removed hosts.
    removed: Vec<NodeFile>,
}

pub(super) async fn run(options: &SetupOptions, output: Output) -> Result<(), Failure> {
    let mut setup = Setup::open(options)?;
    let former = setup.folder.admin_addresses();
    options.remove.iter().try_for_each(|name| setup.remove(name))?;
    let new_hosts = setup.select_new(&options.hosts)?;
    let [known, new] = [
        setup.folder.admin_addresses(),
        new_hosts.iter().map(|host| format!("{}:{DEFAULT_ADMIN_PORT}", host.name)).collect(),
    ];
    let lookups = join_all(new_hosts.iter().map(Host::has_only_ipv6));
    let (running, on_ipv6) = tokio::join!(running::ask(&setup.folder, &known, &new), lookups);
    let running = running?;
    let members = running.as_ref().map(|running| &running.members[..]);
    setup.add_hosts(new_hosts.into_iter().zip(on_ipv6), members.unwrap_or_default())?;
    options.fleet.iter().try_for_each(|name| setup.add_fleet(name))?;
    setup.require_listed(members.unwrap_or_default())?;
    setup.note_members_to_remove(members);

    let Setup { mut folder, mut plan, mut result, .. } = setup;
    result.confirmed = running.is_some();
    folder.revoked.add(running.into_iter().flat_map(|running| running.revoked));
    folder.plan_parts(&mut plan)?;
    clients::plan_profile(&mut plan, &folder, &former, result.confirmed)?;
    if !options.dry_run {
        plan.carry_out()?;
    }
    result.hosts = folder.nodes.iter().map(|node| node.host.name.clone()).collect();
    result.files = plan.files();
    result.warn(options, &folder, former.is_empty());
    output.print_change(Effect::new(!result.files.is_empty(), options.dry_run), &result, |result| {
        result.text(options.dry_run, &folder, &plan, former.is_empty())
    })
}

impl Setup {
    fn open(SetupOptions { out, trust, profile, .. }: &SetupOptions) -> Result<Self, Failure> {
        let (is_new, mut plan) = (!Folder::exists(out)?, Plan::default());
        let advice = "a running cluster may depend on these secrets: bring them back, or name another folder";
        let authorities = if is_new {
            Authorities::generate().map_err(anyhow::Error::from)?
        } else {
            Authorities::read_folder(out).context(advice)?
        };
        let mut folder = Folder::read(out, authorities)?;
        if is_new {
            folder.plan_authorities(&mut plan);
        }
        let other_cluster = |difference: &str| {
            refusal(&format!(
                "{} is the folder of a cluster {difference}. For a new cluster, name another folder with --out",
                out.display()
            ))
        };
        if let Some((own, given)) = folder.profile.as_ref().zip(profile.as_ref())
            && own != given
        {
            return Err(other_cluster(&format!("with the profile `{own}`, and not `{given}`")));
        }
        folder.profile = folder.profile.or_else(|| profile.clone());
        let read_key = |file: &PathBuf| {
            read_vendor_key(file).map_err(|error| {
                Failure::failed(format!("--trust {error}")).with_code(Code::Invalid)
            })
        };
        let kept =
            folder.vendor_key.as_ref().map(|_| read_key(&out.join(VENDOR_KEY_FILE))).transpose()?;
        match (kept, trust) {
            (None, None) => {
                let first_run = format!("{} has no cluster yet", out.display());
                return Err(Failure::usage(format!(
                    "{first_run}: give --trust FILE, the public key of your vendor"
                )));
            }
            (None, Some(file)) => {
                read_key(file)?;
                folder.vendor_key = Some(read_text(file)?);
            }
            (Some(kept), Some(file)) if read_key(file)? != kept => {
                return Err(other_cluster(&format!(
                    "that trusts another key than {}",
                    file.display()
                )));
            }
            (Some(_), _) => {}
        }
        Ok(Self { folder, plan, result: SetupOutput::default(), removed: Vec::new() })
    }

    fn remove(&mut self, name: &str) -> Result<(), Failure> {
        let Folder { path, nodes, fleets, revoked, .. } = &mut self.folder;
        // A folder of an earlier version may have a name that is no longer accepted.
        let is_folder = nodes.iter().any(|node| node.host.name == name);
        let host = parse_host(name).ok().filter(|_| !is_folder).unwrap_or_else(|| name.to_owned());
        if fleets.remove(name) {
            for id in folder::certificates_of(path, name).difference(&revoked.ids) {
                let folder = folder_option("--dir", path);
                self.result.commands.push(format!("leasehold certs revoke {id} --force{folder}"));
            }
            folder::list(&folder::fleet_folder(path, name))?
                .into_iter()
                .for_each(|file| self.plan.delete(file));
            self.result.removed_fleets.push(name.to_owned());
        } else if nodes.iter().any(|node| node.host.name == host || node.lists(&host)) {
            self.removed.extend(nodes.extract_if(.., |node| node.host.name == host));
            for file in [NODE_FILE, "cluster.secret", VENDOR_KEY_FILE, RevokedFile::NAME] {
                self.plan.delete(path.join("nodes").join(&host).join(file));
            }
            self.result.removed_hosts.push(host);
        } else {
            let names = nodes.iter().map(|node| &node.host.name).chain(fleets.iter());
            let cause = format!(
                "{} has no host or fleet `{name}` to remove, but {}",
                path.display(),
                format_list(names)
            );
            return Err(refusal(&cause).with_code(Code::NotFound));
        }
        Ok(())
    }

    fn select_new(&self, given: &[Host]) -> Result<Vec<Host>, Failure> {
        let mut hosts = Vec::from_iter(self.folder.nodes.iter().map(|node| &node.host));
        for host in given {
            match hosts.iter().find(|known| known.name == host.name) {
                None if let Some(remedy) = host.misunderstanding() => {
                    return Err(Failure::usage(remedy));
                }
                None if hosts.iter().any(|other| other.is_loopback() != host.is_loopback()) => {
                    return Err(Failure::usage(
                        "other machines can't reach a loopback address: use these for all hosts, or for none",
                    ));
                }
                None => hosts.push(host),
                Some(known) if *known == host => {}
                Some(Host { name, site, .. }) => {
                    return Err(Failure::usage(format!(
                        "{name} is set up differently already, in site {site}. To replace that node by a new one, add --remove {name}"
                    )));
                }
            }
        }
        if !(1..=MAX_HOSTS).contains(&hosts.len()) {
            return Err(Failure::usage(format!(
                "a cluster needs 1 to {MAX_HOSTS} hosts, such as a.example=east b.example=west c.example=central"
            )));
        }
        if hosts.iter().all(|host| host.is_witness) {
            return Err(Failure::usage("a witness grants nothing: add a host that is none"));
        }
        Ok(hosts.into_iter().skip(self.folder.nodes.len()).cloned().collect())
    }

    /// Each host comes with whether it has only IPv6.
    fn add_hosts(
        &mut self,
        hosts: impl Iterator<Item = (Host, bool)>,
        members: &[v1::NodeStatus],
    ) -> anyhow::Result<()> {
        let hosts = Vec::from_iter(hosts);
        let (nodes, leave) = (&mut self.folder.nodes, &self.result.removed_hosts);
        let join = Vec::from_iter(hosts.iter().map(|(host, _)| host.name.clone()));
        let list =
            nodes.first().map_or_else(|| join.clone(), |first| first.members_after(leave, &join));
        nodes.iter_mut().try_for_each(|node| node.change_members(leave, &join))?;
        for (host, has_only_ipv6) in hosts {
            // A node that gets the name and the address of a member replaces it.
            let named = nodes
                .iter()
                .chain(&self.removed)
                .map(|it| (it.config.node.name().to_string(), it.config.peer_address()));
            let named =
                named.chain(members.iter().map(|it| (it.name.clone(), it.peer_address.clone())));
            let own_address = format!("{}:7402", host.name);
            let taken = Vec::from_iter(
                named.filter(|(_, address)| *address != own_address).map(|(name, _)| name),
            );
            let text = host.config_text(&host.node_name(&taken), &list, has_only_ipv6);
            let node = NodeFile::parse(&host.name, text);
            nodes.push(node.with_context(|| format!("{} can't be a node's host", host.name))?);
        }
        self.result.new_hosts = join;
        Ok(())
    }

    fn add_fleet(&mut self, name: &str) -> Result<(), Failure> {
        let is_host = self.folder.nodes.iter().any(|node| node.host.name == name);
        if is_host || self.result.removed_fleets.iter().any(|removed| removed == name) {
            return Err(Failure::usage(format!(
                "--fleet {name} is the name of a host, or of a fleet to remove"
            )));
        }
        if name != FIRST_FLEET && self.folder.fleets.insert(name.to_owned()) {
            self.result.new_fleets.push(name.to_owned());
        }
        Ok(())
    }

    /// `members` is `None` if the cluster has not answered.
    fn note_members_to_remove(&mut self, members: Option<&[v1::NodeStatus]>) {
        let is_of = |node: &NodeFile, member: &v1::NodeStatus| {
            node.config.peer_address() == member.peer_address
        };
        let names = self.removed.iter().filter_map(|node| match members {
            Some(members) => {
                members.iter().find(|member| is_of(node, member)).map(|it| it.name.clone())
            }
            None => Some(node.config.node.name().to_string()),
        });
        self.result
            .commands
            .extend(names.map(|name| format!("leasehold node remove {}", quote_for_shell(&name))));
        for command in &mut self.result.commands {
            *command += &format!(" --profile {}", self.folder.profile_name());
        }
    }

    fn require_listed(&self, members: &[v1::NodeStatus]) -> Result<(), Failure> {
        let files = || self.folder.nodes.iter().chain(&self.removed);
        let listed = || files().flat_map(NodeFile::addresses);
        let Some(v1::NodeStatus { name, peer_address, .. }) = members
            .iter()
            .find(|member| !listed().any(|address| address.as_str() == member.peer_address))
        else {
            return Ok(());
        };
        Err(refusal(&format!(
            "{} may be an older copy: it lacks the cluster's node {name} at {peer_address}. Use the newest copy, or add that \
             host. If you have removed it from the folder, also remove it with `leasehold node remove`",
            self.folder.path.display()
        )))
    }
}

impl SetupOutput {
    fn kept_hosts(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().filter(|host| !self.new_hosts.contains(host))
    }

    fn warn(&self, options: &SetupOptions, folder: &Folder, is_first_run: bool) {
        if !self.confirmed && !is_first_run {
            let message = "no node answers, so it was not checked whether this folder is the cluster's newest copy";
            print_notice(Code::Incomplete, message);
        }
        let (new, kept): (Vec<_>, Vec<_>) = folder
            .nodes
            .iter()
            .map(|node| &node.host)
            .partition(|host| self.new_hosts.contains(&host.name));
        for Host { name, site, .. } in new.iter().filter(|_| !is_first_run) {
            if kept.iter().all(|other| other.site != *site) {
                print_notice(Code::Note, &format!("{name} is the only host of the site `{site}`"));
            }
        }
        if let Some(warning) = nodes::layout_warning(&folder.nodes) {
            if !self.new_hosts.is_empty() {
                print_notice(Code::Risk, &warning);
            } else if !self.removed_hosts.is_empty() {
                print_notice(Code::Risk, &format!("unless you add a host again: {warning}"));
            }
        }
        // A line that repeats most hosts is probably a corrected one.
        let is_given = |host: &&String| options.hosts.iter().any(|given| given.name == **host);
        if self.kept_hosts().any(|host| is_given(&host)) {
            for host in self.kept_hosts().filter(|host| !is_given(host)) {
                let message = format!(
                    "{host} stays in the folder, and a new cluster forms only when all its hosts run. If that host is a \
                     mistake, add --remove {host}"
                );
                print_notice(Code::Risk, &message);
            }
        }
    }

    fn text(&self, dry_run: bool, folder: &Folder, plan: &Plan, is_first_run: bool) -> String {
        if self.files.is_empty() {
            return "unchanged: all files are up to date\n".to_owned();
        }
        let (profile, path) = (folder.profile_name(), folder.path.display());
        let actions = [
            ("removes", self.removed_hosts.clone()),
            ("adds", self.new_hosts.clone()),
            ("removes the fleet", self.removed_fleets.clone()),
            ("adds the fleet", self.new_fleets.clone()),
            ("keeps", self.kept_hosts().cloned().collect()),
        ];
        let actions = actions.iter().filter(|(_, names)| !names.is_empty());
        let actions =
            Vec::from_iter(actions.map(|(verb, names)| format!("{verb} {}", names.join(", "))));
        let cluster = if is_first_run { "the new cluster" } else { "the cluster" };
        let mut text = format!("For {cluster} `{profile}`, this {}.\n", actions.join("; "));
        if dry_run {
            text.extend(self.files.iter().map(|file| format!("{}\n", file.display())));
            return text + DRY_RUN_LINE;
        }
        text += &plan.destinations(&folder.path);
        text += &if is_first_run {
            format!(
                "Keep the folder `{path}` safe, because it has the secrets.\n\
                 Add `--profile {profile}` to your commands, or set LEASEHOLD_PROFILE={profile}.\n"
            )
        } else {
            "No running node needs a restart for this.\n".to_owned()
        };
        if !self.removed_fleets.is_empty() {
            text += "A fleet gets licenses until its certificate is revoked, which ends its calls. So stop its engines first.\n";
        }
        if !self.commands.is_empty() {
            text += &format!(
                "The cluster itself is unchanged. If it runs, continue with:\n  {}\n",
                self.commands.join("\n  ")
            );
        }
        text
    }
}
