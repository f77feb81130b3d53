//! `leasehold set`: lists license sets, and changes their placement.
//!
//! A license set is a bundle of licenses that the customer has bought. Its *placement* says which
//! sites (data centers) may use it. A *production set* is for normal operation, and may be meant
//! for one site, its *home*. A *backup set* is on standby until a site that it *covers* fails.
//!
//! The entitlement (the vendor's signed list of sets) gives the default placement, and `set place`
//! overrides it.

use clap::{Args, Subcommand, ValueEnum};
use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    Cell, FEATURES_IN_ROW, UNLIMITED_AUTONOMY_MS, away_name, format_rows, format_table,
    format_timestamp, outside_term_name, set_kind_name, set_state_name, sets_table,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::burst::{self, BurstUseRow};
use super::leaderless::LeaderCheck;
use super::print::{Code, Effect, non_empty, print_notice};
use super::{AdminTarget, Failure, Output, preview, status, timespan};

#[derive(Debug, Subcommand)]
pub(super) enum SetCommand {
    /// Shows the license sets of the entitlement in force.
    List(AdminOptions),
    /// Shows one license set, and where its units are now.
    Show(ShowOptions),
    /// Changes which sites may use a set, or limits a burst set. This takes precedence over the entitlement. A missing
    /// option changes nothing.
    Place(Box<PlaceOptions>),
}

#[derive(Debug, Args)]
pub(super) struct ShowOptions {
    /// The set's name.
    set: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct PlaceOptions {
    /// The set's name.
    set: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// First takes back all earlier changes by this command, so that the entitlement's rules apply.
    #[arg(long)]
    as_entitled: bool,
    /// Uses the set as operators have placed another one, such as the set that it replaces. The
    /// entitlement in force may lack the other set.
    #[arg(
        long,
        value_name = "SET",
        conflicts_with_all = ["as_entitled", "limit", "ProductionOptions", "BackupOptions"]
    )]
    like: Option<String>,
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    production: ProductionOptions,
    #[command(flatten)]
    backup: BackupOptions,
    /// The most units of each feature that a burst set may grant. 0 turns it off. Running calls keep their units.
    #[arg(long, value_name = "UNITS", help_heading = "Burst sets")]
    limit: Option<u64>,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Home site")]
struct ProductionOptions {
    /// The site that the set is for. A backup set takes a home only with `--autonomy unlimited`.
    #[arg(long, value_name = "SITE", conflicts_with = "floating")]
    home: Option<String>,
    /// The set is for all sites alike.
    #[arg(long)]
    floating: bool,
    /// When other sites may also use a production set's units.
    #[arg(long, value_name = "WHEN")]
    away: Option<AwayArgument>,
    /// With `--away idle`: how many units of each feature other sites leave to the home site.
    #[arg(long, value_name = "UNITS")]
    keep: Option<u64>,
    /// How long the nodes of the home site, or all nodes if there is none, may keep granting the units that they
    /// hold when they are cut off. If one dies, its units are missing for the same time. `0s`: only for a lease.
    /// `unlimited` needs a home. It also lasts through restarts, and lets a backup set start without a quorum.
    #[arg(long, value_name = "TIME", value_parser = parse_autonomy)]
    autonomy: Option<u64>,
}

fn parse_autonomy(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("unlimited") {
        return Ok(UNLIMITED_AUTONOMY_MS);
    }
    timespan::parse_or_zero(text).map_err(|expected| format!("{expected}, or `unlimited`"))
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Backup sets")]
struct BackupOptions {
    /// The sites whose outages activate the set: some of those that the entitlement names, or any
    /// sites if it says `any`.
    #[arg(long, value_name = "SITE,..", value_delimiter = ',')]
    covers: Vec<String>,
    /// The sites that may use the set while it is active: `any`, or sites that the set does not
    /// cover.
    #[arg(long, value_name = "SITE,..", value_delimiter = ',')]
    serve_at: Vec<String>,
    /// Who activates the set: the cluster (auto), or only operators (manual).
    #[arg(long, value_name = "WHO")]
    activate: Option<ModeArgument>,
    /// Who returns the set to standby: the cluster (auto), or only operators (manual).
    #[arg(long, value_name = "WHO")]
    stand_down: Option<ModeArgument>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AwayArgument {
    Never,
    /// While the home site is down or drained.
    HomeDown,
    /// At any time, except for the units that are kept for the home site.
    Idle,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ModeArgument {
    Auto,
    Manual,
}

#[derive(Debug, Serialize)]
pub(super) struct LicenseSetOutput {
    pub(super) name: String,
    pub(super) kind: &'static str,
    pub(super) state: &'static str,
    /// `null` if the set is for all sites alike.
    pub(super) home: Option<String>,
    /// When sites other than the home may use the set: `never`, `home-down` (while the home is down
    /// or drained) or `idle` (at any time). `null` if the set has no home.
    pub(super) away: Option<&'static str>,
    /// If `away` is `idle`: how many units of each feature are reserved for the home site.
    pub(super) keep: u64,
    /// How long the home site may keep granting while it is cut off. 0: until the leases of its
    /// nodes end. `null`: unlimited.
    pub(super) autonomy_ms: Option<u64>,
    /// The sites whose outage activates a backup set.
    pub(super) covers: Vec<String>,
    /// The sites that may use a backup set while it is active. Empty if all sites may.
    pub(super) serve_at: Vec<String>,
    /// Who changed the placement, when and why. `null` if it is as in the entitlement.
    placed: Option<OverrideOutput>,
    pub(super) contract_start: String,
    pub(super) contract_end: String,
    pub(super) maintenance_until: String,
    pub(super) features: Vec<SetFeatureRow>,
    /// The most units of each feature that a burst set may grant.
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    burst_use: Vec<BurstUseRow>,
}

#[derive(Debug, Serialize)]
struct OverrideOutput {
    by: String,
    reason: String,
    /// RFC 3339, by the leader's clock. `null` if the time is not known.
    at: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct SetFeatureRow {
    pub(super) feature: String,
    pub(super) units: u64,
}

#[derive(Debug, Serialize)]
struct SetListOutput {
    sets: Vec<LicenseSetOutput>,
}

/// One set, and the current use of its units. A *pool* is the set's units of one feature.
#[derive(Debug, Serialize)]
struct SetShowOutput {
    set: LicenseSetOutput,
    pools: Vec<status::PoolStatusRow>,
}

pub(super) async fn run(command: SetCommand, output: Output) -> Result<(), Failure> {
    match command {
        SetCommand::List(connection) => {
            let target = connection.target().await?;
            let leader_check = LeaderCheck::fetch(&target).await?;
            let sets = fetch_sets(&target).await?;
            let listed = SetListOutput { sets: sets.iter().cloned().map(Into::into).collect() };
            leader_check.print(output, &listed, |_| text(&sets))
        }
        SetCommand::Show(options) => {
            show(&options.connection.target().await?, &options.set, None, output).await
        }
        SetCommand::Place(options) => place(*options, output).await,
    }
}

async fn fetch_sets(target: &AdminTarget) -> Result<Vec<v1::LicenseSet>, Failure> {
    Ok(target.call(target.client().list_sets(v1::ListSetsRequest {})).await?.sets)
}

/// `effect`: that of the change that has come before.
async fn show(
    target: &AdminTarget,
    name: &str,
    effect: Option<Effect>,
    output: Output,
) -> Result<(), Failure> {
    let leader_check = LeaderCheck::fetch(target).await?;
    let Some(set) = fetch_sets(target).await?.into_iter().find(|set| set.name == name) else {
        return Err(Failure::failed(format!(
            "no license set is called {name}: see `leasehold set list`"
        )));
    };
    let pools = status::fetch(target).await?.pools.into_iter().filter(|pool| pool.set == name);
    let shown = SetShowOutput {
        set: set.clone().into(),
        pools: pools.map(status::PoolStatusRow::from).collect(),
    };
    leader_check.print_after(output, effect, &shown, |shown| {
        let placed = shown.set.placed.as_ref().map(|OverrideOutput { by, reason, at }| {
            let at = at.as_ref().map_or_default(|at| format!(" since {at}"));
            let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
            format!("by {by}{at}{reason}")
        });
        let placed = placed.as_deref().unwrap_or("as its entitlement says");
        format!("{}\nplaced {placed}\n\n{}", text(&[set]), status::pools_table(&shown.pools))
    })
}

/// A read-modify-write of a set's placement: the API replaces the whole placement, so the options
/// are applied to the current one.
async fn place(options: PlaceOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let set = fetch_sets(&target).await?.into_iter().find(|set| set.name == options.set);
    let (last_override, current_placement) =
        set.map(|set| (set.placed, set.placement)).unwrap_or_default();
    // An empty placement leaves everything to the entitlement.
    let base_placement = if options.as_entitled {
        v1::Placement::default()
    } else {
        current_placement.unwrap_or_default()
    };
    let placement = options.applied_to(base_placement);
    let replaces_placement = options.as_entitled || options.like.is_some();
    // The options change an empty placement only if at least one of them was given.
    let has_placement_option =
        options.applied_to(v1::Placement::default()) != v1::Placement::default();
    if !replaces_placement && !has_placement_option {
        return Err(Failure::usage("no option changes the set: see `leasehold set place --help`"));
    }
    let request = v1::PlaceSetRequest {
        set: options.set.clone(),
        placement: Some(placement),
        // A compare-and-set: `after` is the number of the override that was read above, or 0 if
        // there was none. The request fails if another operator has changed the placement since.
        after: last_override.map_or(0, |last_override| last_override.number),
        reason: options.reason,
        dry_run: options.dry_run,
        like: options.like.unwrap_or_default(),
    };
    let response = target.call(target.failover().place_set(request)).await?;
    for warning in response.warnings {
        print_notice(Code::Risk, &warning);
    }
    if options.dry_run {
        return preview::print(response.preview, Some(response.changes), output);
    }
    show(&target, &options.set, Some(Effect::of(!response.was_so)), output).await
}

impl PlaceOptions {
    /// Returns the placement `before` with the changes that the options of this command make.
    fn applied_to(&self, before: v1::Placement) -> v1::Placement {
        use v1::placement::Home;
        let Self { production, backup, .. } = self;
        let home = production.home.clone().map(Home::HomeSite);
        let home = home.or(production.floating.then_some(Home::Floating(true)));
        let mode = |argument: Option<ModeArgument>, before: i32| match argument {
            None => before,
            Some(ModeArgument::Auto) => v1::Mode::Auto.into(),
            Some(ModeArgument::Manual) => v1::Mode::Manual.into(),
        };
        v1::Placement {
            home: home.or(before.home),
            away: match production.away {
                None => before.away,
                Some(AwayArgument::Never) => v1::Away::Never.into(),
                Some(AwayArgument::HomeDown) => v1::Away::HomeDown.into(),
                Some(AwayArgument::Idle) => v1::Away::Idle.into(),
            },
            keep: production.keep.or(before.keep),
            limit: self.limit.or(before.limit),
            covers: if backup.covers.is_empty() { before.covers } else { backup.covers.clone() },
            activate: mode(backup.activate, before.activate),
            stand_down: mode(backup.stand_down, before.stand_down),
            activate_after_ms: before.activate_after_ms.filter(|_| backup.activate.is_none()),
            autonomy_ms: production.autonomy.or(before.autonomy_ms),
            serve_at: if backup.serve_at.is_empty() {
                before.serve_at
            } else {
                backup.serve_at.clone()
            },
        }
    }
}

impl From<v1::LicenseSet> for LicenseSetOutput {
    fn from(set: v1::LicenseSet) -> Self {
        let feature =
            |entry: v1::SetFeature| SetFeatureRow { feature: entry.feature, units: entry.units };
        Self {
            kind: set_kind_name(set.kind()),
            state: outside_term_name(&set).unwrap_or_else(|| set_state_name(set.state())),
            away: away_name(set.away()),
            keep: set.keep,
            limit: set.limit,
            burst_use: set.burst_use.into_iter().map(BurstUseRow::from).collect(),
            autonomy_ms: Some(set.autonomy_ms).filter(|ms| *ms != UNLIMITED_AUTONOMY_MS),
            placed: set.placed.map(|v1::Override { by, reason, unix_ms, .. }| OverrideOutput {
                by,
                reason,
                at: format_timestamp(unix_ms),
            }),
            name: set.name,
            home: non_empty(set.home),
            covers: set.covers,
            serve_at: set.serve_at,
            contract_start: set.contract_start,
            contract_end: set.contract_end,
            maintenance_until: set.maintenance_until,
            features: set.features.into_iter().map(feature).collect(),
        }
    }
}

/// The table of sets, the features that it has no room for, and the use of burst sets.
pub(super) fn text(sets: &[v1::LicenseSet]) -> String {
    if sets.is_empty() {
        return "no license sets: install an entitlement with `leasehold entitlement install \
                FILE`\n"
            .to_owned();
    }
    let mut text = format_table(&sets_table(sets));
    for set in sets.iter().filter(|set| set.features.len() > FEATURES_IN_ROW) {
        let rows = set
            .features
            .iter()
            .map(|entry| [Cell::from(&set.name), (&entry.feature).into(), entry.units.into()]);
        text.extend(["\n", &format_rows(&[Text("Set"), Text("Feature"), Number("Units")], rows)]);
    }
    let used = sets.iter().flat_map(|set| set.burst_use.iter().cloned().map(BurstUseRow::from));
    text + &burst::section(&Vec::from_iter(used))
}
