//! The interpreter of the text scenarios in `tests/scenarios`. It parses each command, runs it on a
//! `ScenarioWorld` (a simulated cluster with its engines), and collects the output. A file has one
//! command a line, `#` for comments, and `=>` for expected output.
//!
//! ```text
//! install SET [home=SITE] [autonomy=60s] [covers=SITE] [from=DAY] [until=DAY] [maintained=DAY]
//!         FEATURE=UNITS… [| SET …]   `covers` makes a backup set
//! node NAME SITE                     admit a node and start it
//! duplicate NAME OF                  start a second process with the node id and disk of OF
//! crash NAME      start NAME         the node knows that its old process has ended
//! start NAME unproven                the node does not know that
//! partition NAME  heal NAME          drop all messages from and to the node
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

use leasehold_ledger::command::Command;
use leasehold_ledger::{
    AwayPolicy, FailoverMode, HolderStep, HomeSetting, Placement, UNLIMITED_AUTONOMY_MS,
};

use super::tenants;
use super::world::{CheckoutSpec, ScenarioWorld};
use crate::memory_cluster::MachineLink;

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
        for output in world.take_output() {
            transcript.push_str("=> ");
            transcript.push_str(&output);
            transcript.push('\n');
        }
    }
    transcript
}

pub(super) fn run_command(world: &mut ScenarioWorld, tokens: &[&str]) -> Result<(), String> {
    match *tokens {
        ["install", ref sets @ ..] => install(world, sets)?,
        ["node", name, site] => world.add_named_node(name, site),
        ["duplicate", name, original] => world.add_duplicate(name, original),
        ["crash", name] => world.crash(name),
        ["start", name] => world.start(name, true),
        ["start", name, "unproven"] => world.start(name, false),
        ["partition", name] => world.set_link(name, MachineLink::Isolated),
        ["heal", name] => world.set_link(name, MachineLink::Connected),
        ["wall", name, by] => {
            let by_ms = parse_duration_ms(by.trim_start_matches(['+', '-']))?.cast_signed();
            world.step_wall_clock(name, if by.starts_with('-') { -by_ms } else { by_ms });
        }
        ["no-leader"] => world.end_term(),
        ["leader"] => world.begin_term(),
        ["stop", ref names @ ..] => world.stop(names),
        ["timers", step] => world.driver.timer_step_ms = parse_duration_ms(step)?,
        ["age", time] => world.age_ledger(parse_duration_ms(time)?),
        ["keep", engines, node, time] => {
            world.keep_renewing(&expand_engine_range(engines)?, node, parse_duration_ms(time)?)
        }
        ["drain", name] => world.drain(name),
        ["retire", name] => world.retire(name),
        ["day", day] => world.set_time(day, 0),
        ["noon", day] => world.set_time(day, leasehold_ledger::HALF_DAY_MS),
        ["wait", time] => world.run_for(parse_duration_ms(time)?),
        ["checkout", engines, node, ref rest @ ..] => {
            let spec = parse_checkout(rest)?;
            for engine in expand_engine_range(engines)? {
                world.checkout(&engine, node, &spec);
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
        ["tenants"] => world.show_tenants(),
        ["pools"] => world.show_pools(),
        ["grantor", name] => world.show_grantor(name),
        ["events"] => world.show_events(),
        ["skip-events"] => {
            world.show_events();
            world.take_output();
        }
        ["activations"] => world.show_activations(),
        _ => run_operator_command(world, tokens)?,
    }
    world.run_until_idle();
    Ok(())
}

fn run_operator_command(world: &mut ScenarioWorld, tokens: &[&str]) -> Result<(), String> {
    match *tokens {
        ["fence", name] => world.fence(name, false),
        ["fence", name, "off"] => world.fence(name, true),
        ["unfence", name] => world.unfence(name),
        ["activate", set, ref rest @ ..] => {
            let for_ms = find_option(rest, "for").map(parse_duration_ms).transpose()?;
            world.apply_operator_command(Command::Activate {
                set: parse(set)?,
                for_ms,
                is_drill: false,
            });
        }
        ["stand-down", set] => {
            world.apply_operator_command(Command::StandDown { set: parse(set)? })
        }
        ["drain-site", site, ref rest @ ..] => {
            let for_ms = find_option(rest, "for").map(parse_duration_ms).transpose()?;
            world.apply_operator_command(Command::DrainSite { site: parse(site)?, for_ms });
        }
        ["place", set, ref rest @ ..] => world.place(&parse(set)?, parse_placement(rest)?),
        ["resume-site", site] => world.resume_site(&parse(site)?),
        ["policy", ref rest @ ..] => {
            world.apply_operator_command(tenants::set_policy(world.ledger(), rest)?)
        }
        ["evict", ref rest @ ..] => {
            world.apply_operator_command(tenants::evict(world.ledger(), rest)?)
        }
        ["remove", name] => {
            world.apply_operator_command(Command::Remove { node: world.machine(name).id })
        }
        ["gone", name] => {
            let node = world.machine(name).id;
            world.apply_operator_command(Command::Holder { node, step: HolderStep::DeclareGone });
        }
        _ => return Err("not a command".into()),
    }
    Ok(())
}

fn install(world: &mut ScenarioWorld, tokens: &[&str]) -> Result<(), String> {
    let mut sets = Vec::new();
    for set in tokens.split(|token| *token == "|") {
        let [name, rest @ ..] = set else { return Err("a set needs a name".into()) };
        let is_option = |name: &str| {
            ["home", "autonomy", "covers", "from", "until", "maintained"].contains(&name)
        };
        let features = rest
            .iter()
            .filter_map(|token| token.split_once('='))
            .filter(|(name, _)| !is_option(name))
            .map(|(feature, units)| Ok((feature, parse_number(units)?)))
            .collect::<Result<Vec<_>, String>>()?;
        let mut license_set = super::world::license_set(name, &features);
        if let Some(home) = find_option(rest, "home") {
            license_set.home = Some(home.parse().map_err(|error| error_text(&error))?);
        }
        let autonomy_ms = find_option(rest, "autonomy").map(parse_duration_ms).transpose()?;
        license_set.autonomy_s = autonomy_ms.map(|ms| ms / 1_000);
        if let Some(site) = find_option(rest, "covers") {
            license_set.kind = leasehold_types::entitlement::SetKind::Backup;
            license_set.covers = vec![site.parse().map_err(|error| error_text(&error))?];
        }
        if let Some(day) = find_option(rest, "from") {
            license_set.starts = parse(day)?;
        }
        if let Some(day) = find_option(rest, "until") {
            license_set.contract_end = day.parse().map_err(|error| error_text(&error))?;
        }
        if let Some(day) = find_option(rest, "maintained") {
            license_set.maintenance_until = day.parse().map_err(|error| error_text(&error))?;
        }
        sets.push(license_set);
    }
    world.install(sets);
    Ok(())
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

fn parse_checkout(tokens: &[&str]) -> Result<CheckoutSpec, String> {
    let is_option = |name: &str| ["wait", "id", "build", "tenant"].contains(&name);
    let lines = tokens
        .iter()
        .filter_map(|token| token.split_once('='))
        .filter(|(name, _)| !is_option(name))
        .map(|(feature, units)| Ok((feature.to_owned(), parse_number(units)?)))
        .collect::<Result<Vec<_>, String>>()?;
    Ok(CheckoutSpec {
        lines,
        is_replacement: tokens.contains(&"lapsed"),
        wait_ms: find_option(tokens, "wait").map(parse_duration_ms).transpose()?.unwrap_or(0),
        tenant: find_option(tokens, "tenant").map(parse).transpose()?,
        request: find_option(tokens, "id").map(parse_number).transpose()?,
        build: find_option(tokens, "build")
            .map(|day| day.parse().map_err(|error| error_text(&error)))
            .transpose()?,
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
    text.parse().map_err(|error| error_text(&error))
}

fn error_text(error: &impl ToString) -> String {
    error.to_string()
}
