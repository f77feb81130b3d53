//! The search, and the page of one customer. Their forms add customers and installations.

use leasehold_office::access::Permission::Sell;
use leasehold_office::operations::customers::CustomerChange;
use leasehold_office::store::sales::CustomerKey;
use leasehold_office::store::search::{self, OffsetPage, SearchHit};
use leasehold_office::text::escape_unprintable;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, Form, Input, Page, Section, Table, Tone, to_sentence};

use super::cells::{count_cell, customer_url, installation_url, text_cell};
use super::visit::{Answer, StoredField, Visit, rename_field};

pub(super) fn search_form(visit: &Visit) -> Block {
    let label = "Name, external id, installation number, cluster id or order reference";
    let fields = vec![visit.field("q", label, "", Input::Optional)];
    Block::Form(Form {
        action: "/search".into(),
        fields,
        submit: "Search".into(),
        ..Form::default()
    })
}

pub(super) async fn search_page(visit: &Visit) -> anyhow::Result<Page> {
    let mut snapshot = visit.office.store.read().await?;
    let hits =
        search::find(&mut snapshot, visit.fields.text("q"), visit.offset("installations")).await?;
    let table = hits_table(visit, &hits).with_empty_text("No customer was found.");
    let fields =
        customer_fields("", "", "").map(|StoredField { name, label, hint, value, input }| {
            visit.field(name, label, value, input).with_hint(hint)
        });
    let form = visit.form(Sell, &[], fields.into(), "Add the customer");
    Ok(Page::new(
        "Customers",
        [
            Section::new("Search", [search_form(visit), Block::Table(table)]),
            Section::new("New customer", [form]),
        ],
    ))
}

pub(super) async fn customer_page(visit: &Visit) -> anyhow::Result<Page> {
    let customer = visit.office.customer(visit.id()?).await?;
    let warning = visit.office.duplicate_warning(&customer.name).await?;
    let warning = warning.map(|text| Block::notice(Tone::Warn, to_sentence(&text)));
    let mut snapshot = visit.office.store.read().await?;
    let hits =
        search::of_customer(&mut snapshot, customer.id, visit.offset("installations")).await?;
    let hidden = [("id", visit.fields.text("id"))];
    let first_name = if hits.rows.is_empty() { "main" } else { "" };
    let name = visit.field("installation", "Installation's name", first_name, Input::Required);
    let addition = [
        Block::Note("An installation is one cluster. A test lab needs its own.".into()),
        visit.form(Sell, &hidden, vec![name], "Add the installation"),
    ];
    let external_id = customer.external_id.as_deref().unwrap_or_default();
    let details = if visit.person.role.may(Sell) {
        let fields = customer_fields(&customer.name, external_id, &customer.contact);
        visit.edit_form(Sell, &customer.fingerprint()?, fields.into())
    } else {
        vec![Block::Facts(vec![
            ("Contact", text_cell(&customer.contact)),
            ("External id", text_cell(external_id)),
        ])]
    };
    Ok(Page::new(
        escape_unprintable(&customer.name),
        [
            Section::new(
                "Installations",
                warning.into_iter().chain([Block::Table(hits_table(visit, &hits))]),
            ),
            Section::new("New installation", addition),
            Section::new("Details", details),
        ],
    ))
}

pub(super) async fn add(visit: &Visit) -> anyhow::Result<Answer> {
    let (name, contact, external_id) = typed_customer(visit);
    let customer = visit.office.add_customer(name, &contact, external_id).await?;
    Ok(Answer::saved(&customer_url(customer.id)))
}

/// Adds an installation, or saves the customer's details.
pub(super) async fn change(visit: &Visit) -> anyhow::Result<Answer> {
    let Visit { office, fields, .. } = visit;
    let customer = office.customer(visit.id()?).await?;
    if fields.has("installation") {
        let name = fields.text("installation");
        let added = office.add_installation_for(CustomerKey::Id(customer.id), name, None).await;
        let added = added.map_err(|error| rename_field(error, "name", "installation"))?;
        return Ok(Answer::saved(&installation_url(added.id)));
    }
    let (name, contact, external_id) = typed_customer(visit);
    let change = CustomerChange {
        name: Some(name.to_owned()),
        contact: Some(contact),
        external_id: Some(external_id.map(str::to_owned)),
    };
    office.change_customer(customer.id, change).await?;
    Ok(Answer::saved(&customer_url(customer.id)))
}

fn customer_fields<'a>(
    name: &'a str,
    external_id: &'a str,
    contact: &'a str,
) -> [StoredField<'a>; 3] {
    [
        ("name", "Customer's name", "", name, Input::Required),
        ("external_id", "External id", "optional", external_id, Input::Optional),
        ("contact", "Contact", "whom to call if reports stop", contact, Input::Lines),
    ]
    .map(|(name, label, hint, value, input)| StoredField { name, label, hint, value, input })
}

/// Returns the name, the contact and the external id.
fn typed_customer(visit: &Visit) -> (&str, String, Option<&str>) {
    let text = |name| visit.fields.text(name);
    let external_id = visit.has_text("external_id").then(|| text("external_id"));
    (text("name"), text("contact").replace("\r\n", "\n"), external_id)
}

fn hits_table(visit: &Visit, hits: &OffsetPage<SearchHit>) -> Table {
    let rows = hits.rows.iter().map(|hit| {
        let installation = hit.installation.as_ref();
        let legacy = hit.legacy.as_ref().map(|reference| format!("legacy {reference}"));
        [
            text_cell(&hit.customer).with_link(customer_url(hit.customer_id)),
            installation
                .map(|label| text_cell(&label.name).with_link(installation_url(label.id)))
                .into(),
            Cell::from(hit.cluster.clone().or(legacy)),
            installation.map(|label| count_cell(label.id)).into(),
        ]
    });
    Table::new(
        "installations",
        &[Text("Customer"), Text("Installation"), Text("Cluster"), Number("Number")],
        rows,
    )
    .with_cursor(&visit.fields, hits.next)
}
