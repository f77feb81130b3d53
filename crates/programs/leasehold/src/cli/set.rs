//! `leasehold set`: lists license sets, and changes their placement.
//!
//! A license set is a bundle of licenses that the customer has bought. Its *placement* says which
//! sites (data centers) may use it. A *production set* is for normal operation, and may be meant
//! for one site, its *home*. A *backup set* is on standby until a site that it *covers* fails.
//!
//! The entitlement (the vendor's signed list of sets) gives the default placement, and `set place`
//! overrides it.

use clap::{Args, Subcommand, ValueEnum};
use leasehold_display::{
    UNLIMITED_AUTONOMY_MS, describe_burst_limit, format_duration, new_table, outside_term_name,
    render_table, set_kind_name, set_state_name,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::burst::{self, BurstUseRow};
use super::failover::OverrideOutput;
use super::leaderless::LeaderCheck;
use super::print::{Code, Effect, print_notice};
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
    /// How long the home site may keep granting licenses when it is cut off. If a machine there
    /// dies, its units are missing for the same time. `0s`: no longer than any other site.
    /// `unlimited` also lasts through restarts, and lets a backup set start without a quorum.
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
    pub(super) placed: Option<OverrideOutput>,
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
            let sets =
                SetListOutput { sets: sets.into_iter().map(LicenseSetOutput::from).collect() };
            leader_check.print(output, &sets, |sets| text(&sets.sets))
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
    let shown =
        SetShowOutput { set: set.into(), pools: pools.map(status::PoolStatusRow::from).collect() };
    leader_check.print_after(output, effect, &shown, |SetShowOutput { set, pools }| {
        let placed =
            set.placed.as_ref().map_or("as its entitlement says".to_owned(), OverrideOutput::text);
        let sets = text(std::slice::from_ref(set));
        let pools = status::pools_table(pools);
        format!("{sets}\nplaced {placed}\n\n{pools}")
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
            away: match set.away() {
                v1::Away::Unspecified => None,
                v1::Away::Never => Some("never"),
                v1::Away::HomeDown => Some("home-down"),
                v1::Away::Idle => Some("idle"),
            },
            keep: set.keep,
            limit: set.limit,
            burst_use: set.burst_use.into_iter().map(BurstUseRow::from).collect(),
            autonomy_ms: Some(set.autonomy_ms).filter(|ms| *ms != UNLIMITED_AUTONOMY_MS),
            placed: set.placed.map(OverrideOutput::from),
            name: set.name,
            home: Some(set.home).filter(|home| !home.is_empty()),
            covers: set.covers,
            serve_at: set.serve_at,
            contract_start: set.contract_start,
            contract_end: set.contract_end,
            maintenance_until: set.maintenance_until,
            features: set.features.into_iter().map(feature).collect(),
        }
    }
}

/// Returns a table with one row for each feature. The first row of a set also describes the set.
pub(super) fn text(sets: &[LicenseSetOutput]) -> String {
    if sets.is_empty() {
        return "no license sets: install an entitlement with `leasehold entitlement install \
                FILE`\n"
            .to_owned();
    }
    let headers = [
        "SET",
        "KIND",
        "STATE",
        "HOME",
        "AWAY",
        // How long the home site may keep granting while it is isolated: `autonomy_ms`.
        "AUTONOMY",
        "COVERS",
        "CONTRACT",
        "MAINTENANCE UNTIL",
        "FEATURE",
        "UNITS",
    ];
    let mut table = new_table(&headers, &["UNITS"]);
    for set in sets {
        let mut set_cells = vec![
            set.name.clone(),
            set.kind.to_owned(),
            match set.limit.filter(|_| set.state != "ended") {
                Some(limit) => describe_burst_limit(limit),
                None => set.state.to_owned(),
            },
            set.home.clone().unwrap_or_else(|| "floating".to_owned()),
            match (set.away, set.keep) {
                (None, _) => "-".to_owned(),
                (Some(away), 0) => away.to_owned(),
                (Some(away), keep) => format!("{away}, but {keep}"),
            },
            match set.autonomy_ms {
                None => "unlimited".to_owned(),
                Some(0) => "-".to_owned(),
                Some(ms) => format_duration(ms),
            },
            match (&set.covers[..], &set.serve_at[..]) {
                ([], _) => "-".to_owned(),
                (covers, []) => covers.join(", "),
                (covers, serve_at) => format!("{}, at {}", covers.join(", "), serve_at.join(", ")),
            },
            format!("{} to {}", set.contract_start, set.contract_end),
            set.maintenance_until.clone(),
        ];
        for entry in &set.features {
            let row =
                [set_cells.clone(), vec![entry.feature.clone(), entry.units.to_string()]].concat();
            table.add_row(row);
            // Further rows of the same set leave these cells empty.
            set_cells.iter_mut().for_each(String::clear);
        }
    }
    render_table(&table) + &burst::section(sets.iter().flat_map(|set| &set.burst_use))
}
