//! The steps of an order: choose its kind, fill in the form, read the preview, and place it.
//!
//! The form carries the serial and the customer with which it was opened, so it undoes no colleague's order. The preview carries the typed fields and a fingerprint of their effect. So any server can place
//! the order, but only as it was shown. A second submit gets the result of the first.

use std::collections::BTreeSet;

use leasehold_office::access::Permission::Sell;
use leasehold_office::operations::delivery::Delivery;
use leasehold_office::operations::orders::{
    OrderConditions, OrderPreview, PlacedOrder, PreviewLine,
};
use leasehold_office::rejection::RejectionKind::Conflict;
use leasehold_office::store::sales::{self, Installation};
use leasehold_office::text::{name_key, quoted};
use leasehold_pages::Column::Text;
use leasehold_pages::{
    Block, Button, Cell, ConcernView, FormField, Input, Page, Section, Table, Tone, build_url,
    to_sentence,
};
use leasehold_types::entitlement::LicenseSet;

use super::cells::{back_button, installation_title, task_page};
use super::installation::sets_table;
use super::order_forms::{OrderKind, locate_rejection, sets_file};
use super::visit::{Answer, Visit};

pub(super) async fn page(visit: &Visit) -> anyhow::Result<Page> {
    let (installation, sets) = read_contract(visit).await?;
    let mut page = if visit.has_text("what") {
        let kind: OrderKind = visit.parse("what")?;
        let (heading, help) = kind.heading_and_help(visit.fields.text("set"));
        let [serial, customer] =
            [installation.serial.to_string(), installation.customer_id.to_string()];
        let mut hidden = vec![("serial", serial.as_str()), ("customer", &customer)];
        hidden.extend(["id", "what", "set"].map(|name| (name, visit.fields.text(name))));
        let form = visit.form(
            Sell,
            &hidden,
            kind.fields(visit, &installation, &sets).await?,
            "Preview the order",
        );
        Page::new(
            installation_title(&installation),
            [Section::new(heading, [Block::Note(help.into()), form])],
        )
    } else {
        choice_page(&installation, &sets)
    };
    let current = [Block::Table(sets_table(&sets)?), back_button(&installation)];
    page.sections.push(Section::new("Current licenses", current));
    Ok(page)
}

pub(super) async fn submit(visit: &Visit) -> anyhow::Result<Answer> {
    let Visit { office, fields, .. } = visit;
    let (installation, _) = read_contract(visit).await?;
    check_unchanged(visit, &installation).await?;
    if fields.has("edit") {
        return Ok(Answer::Page(page(visit).await?));
    }
    let kind: OrderKind = visit.parse("what")?;
    let request = kind.request(visit)?;
    let result = if fields.has("fingerprint") {
        let conditions = OrderConditions {
            fingerprint: Some(fields.text("fingerprint")),
            accepts_losses: visit.check_consent("accept_losses").is_ok(),
            may_repeat: true,
        };
        let placed = office.place_order(installation.id, &request, conditions).await;
        placed.map(|placed| placed_page(visit, &installation, &placed))
    } else {
        let preview = office.preview_order(installation.id, &request).await;
        preview.and_then(|mut preview| {
            if kind == OrderKind::File {
                preview
                    .lines
                    .extend(sets_file(visit)?.warnings.into_iter().map(PreviewLine::Warning));
            }
            preview_page(visit, &installation, &preview)
        })
    };
    result.map(Answer::Page).map_err(|error| locate_rejection(error, &request))
}

/// Rejects a form that was opened before another order, or for another customer, and says what is new.
async fn check_unchanged(visit: &Visit, installation: &Installation) -> anyhow::Result<()> {
    let (serial, customer): (u64, i64) = (visit.number("serial")?, visit.number("customer")?);
    let mut orders = visit.office.orders(installation.id).await?;
    orders.retain(|order| order.serial > serial);
    let own = name_key(visit.fields.text("reference"));
    // The office answers a repeat.
    if orders.iter().any(|order| name_key(&order.reference) == own) {
        return Ok(());
    }
    let mut news = Vec::new();
    if customer != installation.customer_id {
        news.push(format!("it belongs to {} now", quoted(&installation.customer)));
    }
    for order in &orders {
        news.push(format!("order {} was placed ({})", quoted(&order.reference), order.describe()?));
    }
    let message = format!(
        "the installation has changed meanwhile: {}. Check your order against the current licenses",
        news.join("; ")
    );
    anyhow::ensure!(news.is_empty(), Conflict.of("serial", message));
    Ok(())
}

async fn read_contract(visit: &Visit) -> anyhow::Result<(Installation, Vec<LicenseSet>)> {
    let mut snapshot = visit.office.store.read().await?;
    let installation = sales::installation(&mut snapshot, visit.id()?).await?;
    let sets = sales::sets(&mut snapshot, installation.id).await?;
    Ok((installation, sets))
}

fn choice_page(installation: &Installation, sets: &[LicenseSet]) -> Page {
    use OrderKind::{ContactDays, File, NewSet, NextTerm, Remove, Renew, Replace, Units};
    let id = installation.id.to_string();
    let button = |kind: OrderKind, set: &str| {
        let (what, label) = kind.name_and_label();
        Button::link(label, build_url("/order", &[("id", &id), ("what", what), ("set", set)]))
    };
    let names: BTreeSet<_> = sets.iter().map(LicenseSet::contract_name).collect();
    let rows = names.iter().map(|name| {
        let buttons =
            [Units, Renew, NextTerm, Replace, Remove].map(|kind| button(kind, name.as_str()));
        [name.as_str().into(), Cell::buttons(buttons)]
    });
    let table = Table::new("changes", &[Text("Set"), Text("Order")], rows)
        .with_empty_text("Licenses come in sets. Begin with a production and a backup set.");
    let renew_all = (!sets.is_empty()).then_some(OrderKind::RenewAll);
    let others = renew_all.into_iter().chain([
        OrderKind::Pair,
        NewSet,
        File,
        ContactDays,
        OrderKind::Undo,
        OrderKind::End,
    ]);
    let others = Block::Buttons(others.map(|kind| button(kind, "")).collect());
    Page::new(
        installation_title(installation),
        [Section::new("What does the customer order?", [Block::Table(table), others])],
    )
}

fn preview_page(
    visit: &Visit,
    installation: &Installation,
    preview: &OrderPreview,
) -> anyhow::Result<Page> {
    let effects = preview.lines.iter().filter_map(|line| {
        let (tone, text) = match line {
            // The page's title names the installation.
            PreviewLine::Heading(_) => return None,
            PreviewLine::Change(text) => (Tone::Plain, text),
            PreviewLine::Loss(text) | PreviewLine::Warning(text) => (Tone::Warn, text),
        };
        Some(ConcernView::new(tone, to_sentence(text), ""))
    });
    let typed = visit.fields.fields_except(&["token", "accept_losses"]);
    let form = |step: (&str, &str), fields, submit: &str| {
        let typed = typed.iter().map(|(name, text)| (name.as_str(), text.as_str()));
        visit.form(Sell, &typed.chain([step]).collect::<Vec<_>>(), fields, submit)
    };
    let consent = (!preview.losses.is_empty()).then(|| {
        FormField::new(
            "accept_losses",
            "I accept that the customer loses licenses",
            "",
            Input::Consent,
        )
    });
    let blocks = [
        Block::Facts(vec![("Order reference", visit.fields.text("reference").into())]),
        Block::Concerns(effects.collect()),
        form(("fingerprint", &preview.fingerprint), Vec::from_iter(consent), "Place the order"),
        form(("edit", "yes"), Vec::new(), "Back to the form"),
    ];
    let sections = [
        Section::new("Preview", blocks).with_age("The order is not placed yet."),
        Section::new("Licenses after the order", [Block::Table(sets_table(&preview.sets)?)]),
    ];
    Ok(Page::new(installation_title(installation), sections))
}

fn placed_page(visit: &Visit, installation: &Installation, placed: &PlacedOrder) -> Page {
    let state = if placed.is_repeat { "was placed already" } else { "is placed" };
    let text = format!(
        "Order {} {state}, as entitlement {}.",
        visit.fields.text("reference"),
        placed.serial
    );
    let mut blocks = vec![Block::notice(Tone::Good, text)];
    let warnings = placed.warnings.iter().filter(|_| placed.is_repeat);
    blocks.extend(warnings.map(|text| Block::notice(Tone::Warn, to_sentence(text))));
    let delivery = placed.delivery.to_string();
    let delivery = to_sentence(delivery.trim_end_matches(':'));
    blocks.extend(match &placed.delivery {
        Delivery::NextReport(_) | Delivery::NextFile(_) => vec![Block::Text(delivery)],
        Delivery::Reconciliation(_) => vec![Block::notice(Tone::Warn, delivery)],
        Delivery::Enrollment | Delivery::Migration(None) => vec![
            Block::Text(delivery),
            Block::Buttons(vec![Button::link(
                "Make an activation code…",
                format!("/code?id={}", installation.id),
            )]),
        ],
        Delivery::Migration(Some(code)) => vec![
            Block::Text(delivery + " Copy it before you leave this page."),
            Block::Verbatim(code.to_string()),
        ],
    });
    task_page(installation, "Order placed", blocks)
}
