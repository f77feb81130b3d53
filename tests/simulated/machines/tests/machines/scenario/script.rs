//! The interpreter of the text scenarios in `tests/scenarios`. It parses each command, runs it on a
//! `ScenarioWorld` (a simulated cluster with its engines), and collects the output. A file has one
//! command a line, `#` for comments, and `=>` for expected output.
//!
//! ```text
//! install SET [home=SITE] [autonomy=60s] [covers=SITE] [from=DAY] [until=DAY] [maintained=DAY]
//!         FEATURE=UNITS… [| SET …]   `covers` makes a backup set
//! node NAME SITE [witness]           admit a node and start it
//! duplicate NAME OF                  start a second process with the node id and disk of OF
//! crash NAME      start NAME         the node knows that its old process has ended
//! start NAME unproven                the node does not know that
//! partition NAME  heal NAME          drop all messages from and to the node
//! cut-off NAME…                      these nodes reach only each other, until each is healed
//! wall NAME +60s                     set the node's wall clock forward, or back with -60s
//! no-leader       leader             the quorum is lost; a new leader is elected
//! stop NAME…                         a planned stop, up to the end of the process
//! remove NAME     gone NAME          `gone`: its data directory will never run again
//! drain NAME      retire NAME        stop granting; give up the lease, as in a graceful stop
//! fence NAME [off]      unfence NAME      `off`: the operator has switched the machine off
//! activate SET [for=60s]    stand-down SET    drain-site SITE [for=60s]    resume-site SITE
//! place SET [home=SITE] [away=idle] [autonomy=60s|unlimited] [activate=manual]
//! policy TENANT [cap:PATTERN=5] [reserve:FEATURE=2] [site=SITE] [client=ENGINE]
//!        [default-for=ENGINE] [only=PATTERN] [max=60s] [caps=soft] [| TENANT …]
//! evict [client=ENGINE] [tenant=NAME] [feature=PATTERN] [older=20s]
//! tenants                            print caps, reserved parts and missing confirmations
//! day DAY                            set the leader's wall clock to this day
//! wait 12s                           let time pass; also in ms, such as 300ms
//! keep ENGINE NODE 60s               wait and renew; plain renewals print nothing
//! timers 30s                         round the grantors' timers up, for long waits without a leader
//! age 86400s                         advance only the ledger's clock
//! checkout ENGINE NODE FEATURE=UNITS… [wait=5s] [id=7] [build=DAY] [tenant=NAME] [lapsed]
//!                                    `E1..E9` as ENGINE: nine engines
//! renew ENGINE NODE [age=31s] [forged] [last]      checkin ENGINE NODE [unbroken]
//! pools      grantor NAME      events   print the pools, a node's state, the new events
//! activations     skip-events        print the activations of backup sets; drop the new events
//! ```

use std::str::FromStr;

use leasehold_grantor::Grantor;
use leasehold_grantor::message::CheckoutItem;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::{
    AwayPolicy, FailoverMode, HolderStep, HomeSetting, Placement, UNLIMITED_AUTONOMY_MS,
};
use leasehold_machines::commands::{place_command, production_set, resume_command};
use leasehold_machines::{MachineLink, NodeRole};
use leasehold_messages::FeatureUnits;
use leasehold_types::entitlement::{LicenseSet, SetKind};

use super::world::ScenarioWorld;
use super::{render, tenants};
use crate::measured_cluster::checkout_item;

/// Runs a scenario. Returns its text with the real output in place of the expected one.
pub(crate) fn play(name: &str, text: &str) -> String {
    let mut world = ScenarioWorld::new();
    let mut transcript = String::new();
    for (index, line) in text.lines().enumerate() {
        if line.starts_with("=>") {
            continue;
        }
        transcript.push_str(line);
        transcript.push('\n');
        let command = line.split('#').next().unwrap_or_default();
        let tokens: Vec<&str> = command.split_whitespace().collect();
        if tokens.is_empty() {
            continue;
        }
        run_command(&mut world, &tokens)
            .unwrap_or_else(|reason| panic!("{name}:{}: {reason}: {line}", index + 1));
        for output in world.output.drain(..) {
            transcript.push_str("=> ");
            transcript.push_str(&output);
            transcript.push('\n');
        }
    }
    transcript
}

pub(super) fn run_command(world: &mut ScenarioWorld, tokens: &[&str]) -> Result<(), String> {
    match *tokens {
        ["node", name, site, ref role @ ..] => {
            let role = if role == ["witness"] { NodeRole::Witness } else { NodeRole::Granting };
            world.names.push(name.into());
            world.cluster.add_node(Some(parse(name)?), site, role);
        }
        ["duplicate", name, original] => {
            world.names.push(name.into());
            world.cluster.add_duplicate(world.index_of(original));
            world.start(name, false);
        }
        ["crash", name] => world.crash(name),
        ["start", name] => world.start(name, true),
        ["start", name, "unproven"] => world.start(name, false),
        ["partition", name] => world.set_link(name, MachineLink::Isolated),
        ["cut-off", ref names @ ..] => {
            names.iter().for_each(|name| world.set_link(name, MachineLink::BehindCut))
        }
        ["heal", name] => world.set_link(name, MachineLink::Connected),
        ["wall", name, by] => {
            let by_ms = parse_duration_ms(by.trim_start_matches(['+', '-']))?.cast_signed();
            let index = world.index_of(name);
            world.cluster.machines[index].clock.step_wall(if by.starts_with('-') {
                -by_ms
            } else {
                by_ms
            });
        }
        ["no-leader"] => world.cluster.end_term(),
        ["leader"] => world.cluster.begin_term(),
        ["stop", ref names @ ..] => world.stop(names),
        ["timers", step] => world.cluster.timer_step_ms = parse_duration_ms(step)?,
        ["age", time] => world.age_ledger(parse_duration_ms(time)?),
        ["drain", name] => world.at_node(name, Grantor::drain),
        ["retire", name] => {
            let commands = world.at_node(name, Grantor::retire);
            assert_eq!(world.cluster.apply(&commands)[0], CommandOutcome::Done);
        }
        ["day", day] => world.set_time(parse(day)?, 0),
        ["noon", day] => world.set_time(parse(day)?, leasehold_ledger::HALF_DAY_MS),
        ["wait", time] => world.run_for(parse_duration_ms(time)?),
        ["checkout" | "renew" | "keep" | "checkin", ..] => run_engine_command(world, tokens)?,
        ["install", ref sets @ ..] => {
            let sets = sets.split(|token| *token == "|").map(parse_set);
            world.cluster.install(sets.collect::<Result<_, _>>()?);
        }
        _ => match report(world, tokens) {
            Some(lines) => world.output.extend(lines),
            None => {
                let command = operator_command(world, tokens)?;
                world.apply_operator_command(command);
            }
        },
    }
    world.run_until_idle();
    Ok(())
}

fn run_engine_command(world: &mut ScenarioWorld, tokens: &[&str]) -> Result<(), String> {
    match *tokens {
        ["keep", engines, node, time] => {
            world.keep_renewing(&expand_engine_range(engines)?, node, parse_duration_ms(time)?)
        }
        ["checkout", engines, node, ref rest @ ..] => {
            let item = parse_checkout(rest)?;
            for engine in expand_engine_range(engines)? {
                world.checkout(&engine, node, item.clone(), rest.contains(&"lapsed"));
            }
        }
        ["renew", engine, node, "last"] => world.renew_last(engine, node),
        ["renew", engines, node, ref rest @ ..] => {
            let age_ms = find_option(rest, "age").map(parse_duration_ms).transpose()?;
            for engine in expand_engine_range(engines)? {
                world.renew(&engine, node, age_ms, rest.contains(&"forged"));
            }
        }
        ["checkin", engines, node, ref rest @ ..] => {
            for engine in expand_engine_range(engines)? {
                world.checkin(&engine, node, rest.contains(&"unbroken"));
            }
        }
        _ => return Err("not a command".into()),
    }
    Ok(())
}

/// The output of a command that only prints. `None` for any other command.
fn report(world: &mut ScenarioWorld, tokens: &[&str]) -> Option<Vec<String>> {
    let ledger = world.cluster.ledger();
    Some(match *tokens {
        ["tenants"] => tenants::render(ledger),
        ["pools"] => render::pools(ledger),
        ["activations"] => render::activations(ledger),
        ["grantor", name] => {
            let status = world.cluster.grantor_at(world.index_of(name)).map(Grantor::status);
            vec![render::grantor(name, world.cluster.leader_now().steady, status)]
        }
        [command @ ("events" | "skip-events")] => {
            let (shown, events) = render::events(ledger, world.events_shown);
            world.events_shown = shown;
            if command == "events" { events } else { Vec::new() }
        }
        _ => return None,
    })
}

fn operator_command(world: &ScenarioWorld, tokens: &[&str]) -> Result<Command, String> {
    let ledger = world.cluster.ledger();
    let node = |name| world.cluster.machines[world.index_of(name)].node;
    let for_ms = find_option(tokens, "for").map(parse_duration_ms).transpose()?;
    Ok(match *tokens {
        ["fence", name, ref rest @ ..] => {
            let epoch = ledger.view(node(name)).newest_epoch;
            Command::Fence { node: node(name), epoch, powered_off: rest == ["off"] }
        }
        ["unfence", name] => Command::Unfence { node: node(name) },
        ["activate", set, ..] => Command::Activate { set: parse(set)?, for_ms, is_drill: false },
        ["stand-down", set] => Command::StandDown { set: parse(set)? },
        ["drain-site", site, ..] => Command::DrainSite { site: parse(site)?, for_ms },
        ["resume-site", site] => resume_command(ledger, &parse(site)?).ok_or("not drained")?,
        ["place", set, ref rest @ ..] => place_command(ledger, set, parse_placement(rest)?),
        ["policy", ref rest @ ..] => tenants::set_policy(ledger, rest)?,
        ["evict", ref rest @ ..] => tenants::evict(ledger, rest)?,
        ["remove", name] => Command::Remove { node: node(name) },
        ["gone", name] => Command::Holder { node: node(name), step: HolderStep::DeclareGone },
        _ => return Err("not a command".into()),
    })
}

/// By default, a contract ends long after every scenario.
fn parse_set(tokens: &[&str]) -> Result<LicenseSet, String> {
    let [name, rest @ ..] = tokens else { return Err("a set needs a name".into()) };
    let options = ["home", "autonomy", "covers", "from", "until", "maintained"];
    let day = |option, default| parse(find_option(rest, option).unwrap_or(default));
    let autonomy_ms = find_option(rest, "autonomy").map(parse_duration_ms).transpose()?;
    let covers = find_option(rest, "covers").map(parse).transpose()?;
    Ok(LicenseSet {
        kind: if covers.is_some() { SetKind::Backup } else { SetKind::Production },
        covers: Vec::from_iter(covers),
        home: find_option(rest, "home").map(parse).transpose()?,
        autonomy_s: autonomy_ms.map(|ms| ms / 1_000),
        starts: day("from", "2026-01-01")?,
        contract_end: day("until", "2099-12-31")?,
        maintenance_until: day("maintained", "2099-12-31")?,
        ..production_set(name, parse_features(rest, &options)?)
    })
}

/// The tokens `FEATURE=UNITS`, which are all with a `=` except `options`.
fn parse_features<'a>(tokens: &[&'a str], options: &[&str]) -> Result<Vec<(&'a str, u64)>, String> {
    let pairs = tokens.iter().filter_map(|token| token.split_once('='));
    let features = pairs.filter(|(name, _)| !options.contains(name));
    features.map(|(feature, units)| Ok((feature, parse_number(units)?))).collect()
}

fn parse_placement(tokens: &[&str]) -> Result<Placement, String> {
    let home = find_option(tokens, "home").map(parse).transpose()?.map(HomeSetting::At);
    let away = match find_option(tokens, "away") {
        None => None,
        Some("never") => Some(AwayPolicy::Never),
        Some("idle") => Some(AwayPolicy::Idle),
        Some(other) => return Err(format!("away={other}: expected never or idle")),
    };
    let autonomy_ms = match find_option(tokens, "autonomy") {
        Some("unlimited") => Some(UNLIMITED_AUTONOMY_MS),
        timed => timed.map(parse_duration_ms).transpose()?,
    };
    let activation = tokens.contains(&"activate=manual").then_some(FailoverMode::Manual);
    Ok(Placement { home, away, autonomy_ms, activation, ..Placement::default() })
}

fn parse_checkout(tokens: &[&str]) -> Result<CheckoutItem, String> {
    let features = parse_features(tokens, &["wait", "id", "build", "tenant"])?.into_iter();
    let lines =
        features.map(|(feature, units)| Ok(FeatureUnits { feature: parse(feature)?, units }));
    let request = parse_number(find_option(tokens, "id").unwrap_or("0"))?;
    let wait_ms = parse_duration_ms(find_option(tokens, "wait").unwrap_or("0s"))?;
    Ok(CheckoutItem {
        lines: lines.collect::<Result<_, String>>()?,
        tenant: find_option(tokens, "tenant").map(parse).transpose()?,
        engine_build: find_option(tokens, "build").map(parse).transpose()?,
        ..checkout_item(request, &[], wait_ms)
    })
}

/// The value of the token `name=VALUE`, if there is one.
pub(super) fn find_option<'a>(tokens: &[&'a str], name: &str) -> Option<&'a str> {
    tokens
        .iter()
        .filter_map(|token| token.split_once('='))
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value)
}

/// `E2..E4` stands for E2 E3 E4.
fn expand_engine_range(engines: &str) -> Result<Vec<String>, String> {
    let Some((first, last)) = engines.split_once("..") else { return Ok(vec![engines.into()]) };
    let digits_at =
        first.find(|character: char| character.is_ascii_digit()).ok_or("E1..E9 needs numbers")?;
    let (letters, from) = first.split_at(digits_at);
    let to = last.strip_prefix(letters).ok_or("E1..E9 needs the same letters")?;
    Ok((parse_number(from)?..=parse_number(to)?)
        .map(|number| format!("{letters}{number}"))
        .collect())
}

pub(super) fn parse_duration_ms(text: &str) -> Result<u64, String> {
    if let Some(ms) = text.strip_suffix("ms") {
        return parse_number(ms);
    }
    let seconds = text
        .strip_suffix('s')
        .ok_or(format!("`{text}`: expected a duration such as 12s or 300ms"))?;
    Ok(parse_number(seconds)? * 1_000)
}

fn parse_number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("`{text}` is not a number"))
}

pub(super) fn parse<T: FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}
