//! The wording that the command line, the dashboard and the demo share: it turns values of the
//! admin API into text. The text is plain, and the dashboard's templates escape it.
//!
//! A `*_name` function returns the value that the command line prints in JSON, and mostly in its
//! tables too. Scripts match on these names, so they must not change. A `*_label` function returns
//! the text that people see, which may be clearer: the name `ended` has the label
//! `down`. Keep the two functions of a pair together, so that a new value is added to both.

mod audit;
mod callers;
mod capacity;
mod denials;
mod diagnostics;
mod events;
mod exchanges;
mod format;
mod isolation;
mod node_names;
mod states;
mod table;

pub use audit::{
    audit_result_name, audit_user_label, describe_audit_action, describe_audit_result,
};
pub use callers::{
    DenialTotals, INEXACT_COUNT_NOTE, SILENT_ENGINES_ADVICE, UNLISTED_CALLS_NOTE,
    caller_condition_name, describe_caller_window, describe_harmed_calls, describe_last_answer,
    describe_lockout, describe_outage, describe_present_outage, describe_recent_callers,
    format_call_count, format_engine_instance, format_seconds, harmed_calls_advice,
    harmed_calls_cause, harmed_calls_reason, harmed_calls_rule, history_lost_calls,
    history_went_without, known_call_count,
};
pub use capacity::{
    BACKUP_PEAK_NOTE, FORGOTTEN_ACTIVATIONS_NOTE, describe_capacity_coverage, format_bought_then,
    format_share, spare_units,
};
pub use denials::{
    cause_advice, cause_name, denied_caller_name, describe_causes, describe_denied_caller,
    describe_denied_units, describe_dry_run_denial, describe_dry_run_tenant, describe_expectation,
    describe_obstacle, describe_reason, is_intended_denial, is_lockout, is_lost_call,
    policy_rule_name, reason_name,
};
pub use diagnostics::{diagnostic_result_name, diagnostic_step_label, diagnostic_step_name};
pub use events::{FailoverEvent, describe_event};
pub use exchanges::{describe_failed_exchange, is_accepted, requested_report_result};
pub use format::{
    configured_time_zone, format_count, format_distinct_minute, format_duration, format_enum_name,
    format_list, format_local_minute, format_local_time, format_minutes, format_rough_duration,
    format_some, format_tenths, format_time, format_timestamp, format_us_as_ms, format_with_more,
    ms_since, parse_duration_ms, quote_for_shell, to_sentence, wrap,
};
pub use isolation::{UNLIMITED_AUTONOMY_MS, describe_isolated_service, describe_isolation_limits};
pub use node_names::NodeNames;
pub use states::{
    SiteState, contact_state_label, contact_state_name, describe_burst_limit, describe_drain,
    is_site_fenced, lease_state_name, node_role_label, node_role_name, node_state_label,
    outside_term_name, recovery_advice, set_kind_label, set_kind_name, set_state_label,
    set_state_name,
};
pub use table::{new_table, new_tenant_table, render_table, render_table_within};
