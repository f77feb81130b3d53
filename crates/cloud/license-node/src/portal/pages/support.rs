//! What support does for a cluster: it answers report files, and clears flags.

use anyhow::Context;
use leasehold_office::access::Permission::ServeClusters;
use leasehold_office::event::{AsText, Notice};
use leasehold_office::exchange::{ExchangeResult, ReportHandler, ReportRejected};
use leasehold_office::operations::clusters::flags_fingerprint;
use leasehold_office::store::clusters::{self, VIA_FILE};
use leasehold_office::store::{flags, key_sets, sales};
use leasehold_pages::{Block, Button, FormField, Input, Page, Section, Tone, to_sentence};

use super::cells::{installation_url, task_page};
use super::visit::{Answer, Visit, invalid};

pub(super) const REPORT_FIELD: &str = "report";

pub(super) fn report_section(visit: &Visit) -> Section {
    let note = "A cluster without a connection sends its reports as files. To enroll, it needs the \
                public key set.";
    let file = FormField::new(REPORT_FIELD, "Report file", "", Input::File);
    let form = visit.form(
        ServeClusters,
        &[("id", visit.fields.text("id"))],
        vec![file],
        "Answer the report",
    );
    let keys = Block::Buttons(vec![Button::link("Download the key set", "/key-set.json")]);
    Section::new("Report files", [Block::Note(note.into()), form, keys])
}

pub(super) async fn key_set(visit: &Visit) -> anyhow::Result<Answer> {
    let key_set = key_sets::active(&mut *visit.office.store.read().await?).await?;
    let key_set = key_set.context("the database has no key set")?;
    Ok(Answer::file("key-set.json", "application/json", key_set.into_bytes()))
}

pub(super) async fn answer_report(
    visit: &Visit,
    reports: &ReportHandler,
) -> anyhow::Result<Answer> {
    let Visit { office, fields, .. } = visit;
    let opened = sales::installation(&mut *office.store.read().await?, visit.id()?).await?;
    let result = reports.handle_report(&fields.file(REPORT_FIELD), VIA_FILE, &office.actor).await;
    let ExchangeResult { sealed_reply, outcome, needs_reply, cluster, .. } = match result {
        Err(error) if error.is::<ReportRejected>() => {
            return Err(invalid(REPORT_FIELD, format!("the file is {error:#}")).into());
        }
        result => result?,
    };
    let warning = if outcome == "repeated" { office.reply_warning(cluster).await? } else { None };
    let (owner, outcome) = office.record_report_file(cluster, outcome).await?;
    let (tone, meaning) = match outcome.as_str() {
        "accepted" => (Tone::Good, "is accepted"),
        "repeated" => (Tone::Good, "was answered before, and gets the same reply"),
        "activation_refused" => {
            (Tone::Bad, "has an activation code that was refused: make a new one")
        }
        "retired" => (Tone::Warn, "gets no licenses, because the cluster is retired"),
        _ => (Tone::Warn, "is stored, but may come from a copy: see the installation's problems"),
    };
    let mut blocks =
        vec![Block::notice(tone, format!("The report of cluster {cluster} {meaning}."))];
    if owner.as_ref().is_some_and(|owner| owner.id != opened.id) {
        let text = "The report is not from the installation that you had open, but from this one.";
        blocks.push(Block::notice(Tone::Warn, text));
    }
    blocks.extend(warning.map(|text| Block::notice(Tone::Warn, to_sentence(&text))));
    if needs_reply {
        blocks.push(Block::text(
            "Send the reply to the customer, who runs `leasehold cloud import`.",
        ));
        blocks.push(Block::download(
            "Download the reply",
            format!("{cluster}.reply"),
            &sealed_reply,
        ));
    } else {
        blocks.push(Block::text("The cluster has lost its quorum, and needs no reply."));
    }
    Ok(Answer::Page(task_page(&owner.unwrap_or(opened), "Report file", blocks)))
}

pub(super) async fn flags_page(visit: &Visit) -> anyhow::Result<Page> {
    let mut snapshot = visit.office.store.read().await?;
    let cluster = clusters::get(&mut snapshot, visit.parse("cluster")?).await?;
    let mut blocks = Vec::new();
    for flag in flags::of_cluster(&mut snapshot, cluster.id).await? {
        let notice = Notice::FlagRaised { cluster: AsText(cluster.id), flag };
        blocks.push(Block::notice(Tone::Warn, to_sentence(&notice.to_string())));
    }
    if blocks.is_empty() {
        blocks.push(Block::text("The cluster has no flags."));
    } else {
        let label = "The cause is resolved, and the installation has all of its orders";
        let consent = FormField::new("resolved", label, "", Input::Consent);
        let fingerprint = flags_fingerprint(&mut snapshot, cluster.id).await?;
        blocks.push(visit.form(
            ServeClusters,
            &[("cluster", visit.fields.text("cluster")), ("fingerprint", &fingerprint)],
            vec![consent],
            "Clear the flags",
        ));
    }
    Ok(task_page(&sales::installation(&mut snapshot, cluster.installation).await?, "Flags", blocks))
}

pub(super) async fn clear_flags(visit: &Visit) -> anyhow::Result<Answer> {
    visit.check_consent("resolved")?;
    let cluster =
        clusters::get(&mut *visit.office.store.read().await?, visit.parse("cluster")?).await?;
    visit.office.reconcile(cluster.id).await?;
    Ok(Answer::saved(&installation_url(cluster.installation)))
}
