//! Shows the results of the health rules, with a button for each next step.

use leasehold_health::{self as health, Grade, NextStep};
use leasehold_pages::incident::IncidentView;
use leasehold_pages::{Button, ConcernView, Tone, build_url};

use crate::changes::OperatorAction;
use crate::pages::{PageContext, feature_url, node_url};
use crate::timeline::past_step;

pub(crate) fn tone(grade: Grade) -> Tone {
    match grade {
        Grade::Good => Tone::Good,
        Grade::Warn => Tone::Warn,
        Grade::Bad => Tone::Bad,
    }
}

pub(crate) fn incident_card(context: &PageContext, incident: health::Incident) -> IncidentView {
    let began = |unix_ms| past_step(&context.overview, unix_ms, Tone::Plain, "Began".to_owned());
    IncidentView {
        timeline: Vec::from_iter(incident.cause.since_unix_ms.map(began)),
        details: incident.details.into_iter().map(|it| problem_view(context, it)).collect(),
        omitted_details: incident.omitted_details,
        cause: problem_view(context, incident.cause),
    }
}

pub(crate) fn problem_view(context: &PageContext, problem: health::Problem) -> ConcernView {
    let view = ConcernView::new(tone(problem.grade), problem.cause(), problem.advice());
    view.with_buttons(problem.steps.into_iter().map(|step| button(context, step)))
}

fn button(context: &PageContext, step: NextStep) -> Button {
    let action = |action| context.action_button(&action);
    match step {
        NextStep::AcknowledgeOutages { up_to } => {
            action(OperatorAction::AcknowledgeOutages { up_to })
        }
        NextStep::ActivateSet(set) => action(OperatorAction::activate(&set)),
        NextStep::Explain { feature } => {
            Button::link("Explain", build_url("/denials", &[("feature", &feature)]))
        }
        NextStep::FencePoweredOff { node } => {
            action(OperatorAction::Fence { node, powered_off: true })
        }
        NextStep::RunDiagnostics => Button::link("Diagnostics", "/diagnostics"),
        NextStep::SendReport => action(OperatorAction::SyncWithVendor),
        NextStep::StepDown { node } => action(OperatorAction::StepDown { node }),
        NextStep::Unfence { node } => action(OperatorAction::Unfence { node }),
        NextStep::SeeCertificates => Button::link("Certificates", "/settings#certificates"),
        NextStep::SeeDenials => Button::link("Denials", "/denials#last-denials"),
        NextStep::SeeEntitlement => Button::link("Entitlement", "/vendor"),
        NextStep::SeeEvents => Button::link("Events", "/events"),
        NextStep::SeeHolders { feature } => {
            Button::link(format!("Who holds {feature}"), feature_url(&feature))
        }
        NextStep::SeeLostCalls => Button::link("Lost calls", "/denials#lost-calls"),
        NextStep::SeeNode(node) => {
            Button::link(format!("Open {}", context.overview.node_name(node)), node_url(node))
        }
        NextStep::SeeNodes => Button::link("Sites and nodes", "/nodes"),
        NextStep::SeePeople => Button::link("People", "/people"),
        NextStep::SeeRejectedConnections => {
            Button::link("Rejected connections", "/engines#rejected-connections")
        }
        NextStep::SeeSets => Button::link("License sets", "/sets"),
        NextStep::SeeTenants => Button::link("Tenants", "/tenants"),
        NextStep::SeeUsage => Button::link("Usage", "/usage"),
        NextStep::SeeVendor => Button::link("Vendor", "/vendor"),
    }
}
