//! The page of one installation: all that a support call or a sale needs, with its problems first.

use leasehold_office::access::Permission;
use leasehold_office::calendar::today;
use leasehold_office::notices::silence::Silence;
use leasehold_office::operations::overview::{InstallationOverview, Urgency};
use leasehold_office::store::sales::{self, Order};
use leasehold_office::store::search::EventScope;
use leasehold_office::text::join;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, ConcernView, Input, Page, Section, Table, Tone, to_sentence};
use leasehold_types::entitlement::calendar::ContractPhase;
use leasehold_types::entitlement::{LicenseSet, UNLIMITED_AUTONOMY_S};

use super::attention::{days_left_cell, events_table};
use super::cells::{
    count_cell, customer_url, installation_title, installation_url, task_page, text_cell, time_cell,
};
use super::visit::{Answer, StoredField, Visit};
use super::{codes, support, usage};

pub(super) async fn page(visit: &Visit) -> anyhow::Result<Page> {
    let id = visit.id()?;
    let overview = visit.office.overview(id).await?;
    let mut snapshot = visit.office.store.read().await?;
    let orders = sales::orders(&mut snapshot, id).await?;
    let events = events_table(visit, &mut snapshot, EventScope::Installation(id)).await?;
    let order = visit.button(Permission::Sell, "Place an order…", format!("/order?id={id}"));
    let change = visit.button(Permission::Sell, "Move or rename…", format!("/move?id={id}"));
    let licenses =
        [Block::Table(sets_table(&overview.sets)?), Block::Buttons(Vec::from_iter(order))];
    let sections = [
        Section::new(
            "State",
            [problems(&overview), facts(&overview), Block::Buttons(Vec::from_iter(change))],
        ),
        Section::new("Licenses", licenses),
        Section::new("Clusters", [Block::Table(clusters_table(visit, &overview))]),
        codes::section(visit, &overview),
        usage::section(visit, &mut snapshot, &overview).await?,
        Section::new("Orders", [Block::Table(orders_table(&orders)?.apply_query(&visit.fields))]),
        support::report_section(visit),
        Section::new("Events", [Block::Table(events)]),
    ];
    Ok(Page::new(installation_title(&overview.installation), sections))
}

pub(super) async fn move_page(visit: &Visit) -> anyhow::Result<Page> {
    let installation =
        sales::installation(&mut *visit.office.store.read().await?, visit.id()?).await?;
    let fields = [
        ("customer", "Customer's name", &installation.customer),
        ("name", "Installation's name", &installation.name),
    ]
    .map(|(name, label, value)| StoredField {
        name,
        label,
        hint: "",
        value,
        input: Input::Required,
    });
    let note = "Closed statements stay as they are. All usage that is not billed yet goes to the new customer.";
    let mut blocks = vec![Block::Note(note.into())];
    blocks.extend(visit.edit_form(
        Permission::Sell,
        &installation.names_fingerprint()?,
        fields.into(),
    ));
    Ok(task_page(&installation, "Move or rename", blocks))
}

pub(super) async fn move_or_rename(visit: &Visit) -> anyhow::Result<Answer> {
    let customer = sales::CustomerKey::Name(visit.fields.text("customer"));
    let changed = visit
        .office
        .change_installation(visit.id()?, Some(customer), Some(visit.fields.text("name")))
        .await?;
    Ok(Answer::saved(&installation_url(changed.id)))
}

fn problems(overview: &InstallationOverview) -> Block {
    let problems = overview.ranked_problems();
    if problems.is_empty() {
        return Block::notice(Tone::Good, "No problem is known.");
    }
    let concerns = problems.iter().map(|(urgency, text)| {
        let tone = match urgency {
            Urgency::Outage => Tone::Bad,
            Urgency::Risk => Tone::Warn,
            Urgency::Reminder => Tone::Plain,
        };
        ConcernView::new(tone, to_sentence(text), "")
    });
    Block::Concerns(concerns.collect())
}

fn facts(InstallationOverview { installation, .. }: &InstallationOverview) -> Block {
    let mut facts = vec![
        (
            "Customer",
            text_cell(&installation.customer).with_link(customer_url(installation.customer_id)),
        ),
        ("Contact", text_cell(&installation.contact)),
        ("Installation number", count_cell(installation.id)),
        ("Days allowed without contact", count_cell(installation.contact_days.into())),
    ];
    facts.extend(
        installation.legacy.as_deref().map(|legacy| ("Legacy reference", text_cell(legacy))),
    );
    Block::Facts(facts)
}

pub(super) fn sets_table(sets: &[LicenseSet]) -> anyhow::Result<Table> {
    let today = today()?;
    let rows = sets.iter().map(|set| {
        let state = match set.phase_on(today) {
            ContractPhase::NotStarted => Cell::from("future"),
            ContractPhase::Running => Cell::from("in\u{a0}force").with_tone(Tone::Good),
            ContractPhase::Ended => Cell::from("ended").with_tone(Tone::Warn),
        };
        let kind = [
            Some(set.kind.to_string()),
            set.home.as_ref().map(|site| format!("at home in {site}")),
            (!set.covers.is_empty()).then(|| format!("covers {}", join(&set.covers))),
            (set.autonomy_s == Some(UNLIMITED_AUTONOMY_S)).then(|| "unlimited autonomy".to_owned()),
        ];
        [
            set.name.as_str().into(),
            state,
            join(kind.iter().flatten()).into(),
            describe_units(set).into(),
            set.starts.to_string().into(),
            set.contract_end.to_string().into(),
            set.maintenance_until.to_string().into(),
        ]
    });
    let headers = [
        Text("Set"),
        Text("State"),
        Text("Kind"),
        Text("Units"),
        Number("First day"),
        Number("Last day"),
        Number("Maintenance until"),
    ];
    Ok(Table::new("sets", &headers, rows))
}

fn describe_units(set: &LicenseSet) -> String {
    join(set.features.iter().map(|line| format!("{}\u{a0}{}", line.units, line.feature)))
}

fn clusters_table(visit: &Visit, overview: &InstallationOverview) -> Table {
    let rows = overview.clusters.iter().map(|(Silence { cluster, left_days, .. }, flags)| {
        let state = if cluster.is_retired { "retired" } else { "enrolled" };
        let mut state =
            Cell::from(join([state].into_iter().chain(flags.iter().map(|flag| flag.as_str()))));
        if !flags.is_empty() {
            state = state.with_tone(Tone::Warn).with_link(format!("/flags?cluster={}", cluster.id));
        }
        [
            cluster.id.to_string().into(),
            state,
            time_cell(cluster.last_report_at),
            text_cell(&cluster.last_via),
            text_cell(&cluster.versions),
            text_cell(&cluster.engine_versions),
            days_left_cell(*left_days),
        ]
    });
    let headers = [
        Text("Cluster"),
        Text("State"),
        Text("Last report"),
        Text("By"),
        Text("Nodes"),
        Text("Engines"),
        Number("Days left"),
    ];
    Table::new("clusters", &headers, rows)
        .with_empty_text("No cluster has enrolled.")
        .apply_query(&visit.fields)
}

fn orders_table(orders: &[Order]) -> anyhow::Result<Table> {
    let mut rows = Vec::new();
    for order in orders.iter().rev() {
        rows.push([
            time_cell(order.placed_at),
            text_cell(&order.reference),
            text_cell(&order.describe()?),
            order.serial.into(),
        ]);
    }
    Ok(Table::new(
        "orders",
        &[Text("Placed"), Text("Reference"), Text("Changes"), Number("Entitlement")],
        rows,
    ))
}
