//! Reads a policy file. It walks the TOML parser's tree instead of using serde, because the tree
//! has the position of each key and value. So each mistake gets its line, also one that only the
//! validation of the whole policy finds.
//!
//! Errors never quote a whole line: they reach the audit trail, and a wrong file may hold a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;

use leasehold_display::{DurationError, parse_duration_ms};
use leasehold_ledger::id::{InvalidId, ShortText};
use leasehold_ledger::policy::{
    ANY_CLIENT, DEFAULT_TENANT, Policy, PolicyError, SharedClients, TenantRules,
};
use leasehold_ledger::units::Units;
use leasehold_types::file_text;
use leasehold_types::limits::{POLICY_BYTES_MAX, POLICY_FILE_BYTES_MAX};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::render::render_tenants;
use super::suggestion::did_you_mean;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PolicyFile {
    pub policy: Policy,
    pub replaces_revision: Option<u64>,
    /// The file has the client `*`, but no `[tenants.default]`. Only a stored policy may be like that.
    pub lacks_default: bool,
}

/// The error is one line with `name`, the line of the first mistake, and its cause.
pub(super) fn parse_policy_file(name: &str, bytes: &[u8]) -> Result<PolicyFile, String> {
    if bytes.len() > POLICY_FILE_BYTES_MAX {
        return Err(format!(
            "{name} is too large: a policy file has at most {POLICY_FILE_BYTES_MAX} bytes"
        ));
    }
    let text = file_text::decode(bytes).map_err(|error| format!("{name}, {error}"))?;
    let file = read_document(&text).map_err(|Mistake { offset, cause }| {
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        let hints = file_text::explain_parse_error(&text, offset, &cause);
        file_text::shorten_lines(&format!("{name}, line {line}: {cause}{hints}"))
            .replace('\n', "; ")
    })?;
    if file.policy.tenants.is_empty() {
        return Err(format!(
            "{name} declares no tenant, such as [tenants.acme]. To remove the policy, run \
             `leasehold policy remove`"
        ));
    }
    // The limit applies to the printed form, so that the output of `policy show` always applies.
    let size = render_tenants(&file.policy).len();
    if size > POLICY_BYTES_MAX {
        return Err(format!(
            "{name} is too large: the policy has {size} bytes as `leasehold policy show` prints \
             it, and may have {POLICY_BYTES_MAX}. Shorten lists with patterns such as \"tts.*\""
        ));
    }
    Ok(file)
}

type Key<'a> = Spanned<DeString<'a>>;
type Value<'a> = Spanned<DeValue<'a>>;

struct Mistake {
    /// The position in the text, in bytes.
    offset: usize,
    cause: String,
}

impl Mistake {
    fn at<T>(place: &Spanned<T>, cause: impl Display) -> Self {
        Self { offset: place.span().start, cause: cause.to_string() }
    }

    fn wrong_type(value: &Value<'_>, expected: &str) -> Self {
        Self::at(value, format!("expected {expected}, found a TOML {}", value.get_ref().type_str()))
    }
}

const TOP_KEYS: [&str; 3] = ["tenants", "replaces_revision", "soft_caps"];
const TENANT_KEYS: [&str; 7] =
    ["clients", "default_for", "features", "cap", "reserve", "reserve_site", "max_duration"];

fn read_document(text: &str) -> Result<PolicyFile, Mistake> {
    let document = DeTable::parse(text).map_err(|error| syntax_mistake(text, &error))?;
    let mut file = PolicyFile::default();
    let mut has_soft_caps = false;
    for (key, value) in in_file_order(document.get_ref()) {
        match &**key.get_ref() {
            "tenants" => file.policy = read_tenants(value)?,
            "replaces_revision" => file.replaces_revision = Some(read_number(value)?),
            "soft_caps" => {
                let wrong_type = || Mistake::wrong_type(value, "true or false without quotes");
                has_soft_caps = value.get_ref().as_bool().ok_or_else(wrong_type)?;
            }
            _ => {
                let advice = "Rules belong below a line such as [tenants.acme]";
                return Err(unknown_key(key, &TOP_KEYS, advice));
            }
        }
    }
    for rules in file.policy.tenants.values_mut() {
        rules.has_soft_caps = has_soft_caps && !rules.cap.is_empty();
    }
    let mut clients = file.policy.tenants.values().flat_map(|rules| &rules.clients);
    let has_any_client = clients.any(|client| client.as_str() == ANY_CLIENT);
    file.lacks_default = has_any_client && !file.policy.tenants.contains_key(DEFAULT_TENANT);
    file.policy.confine_clients();
    // Records an empty `[tenants.default]`, so that `policy show` prints it.
    if let Some(default) = file.policy.tenants.get_mut(DEFAULT_TENANT)
        && has_any_client
        && *default == TenantRules::default()
    {
        default.shared_clients = Some(SharedClients::Allowed);
    }
    Ok(file)
}

fn syntax_mistake(text: &str, error: &toml::de::Error) -> Mistake {
    let offset = error.span().map_or(0, |span| span.start);
    let (before, after) = text.split_at_checked(offset).unwrap_or_default();
    let line_start = before.rsplit('\n').next().unwrap_or_default().trim_start();
    let hint = if text.contains('\0') {
        "; save the file as UTF-8 text"
    } else if line_start.starts_with("```") || after.starts_with("```") {
        "; remove the lines with ```, which come from Markdown"
    } else if after.starts_with('*') {
        "; write a pattern in quotes, such as \"tts.*\""
    } else if error.message().contains("duplicate key") {
        "; write each tenant, and each of its keys, only once"
    } else if line_start.starts_with("max_duration") {
        "; write it as in max_duration = \"4h\""
    } else if line_start.starts_with("cap") {
        "; write it as in cap = { \"asr.tier1\" = 50, \"tts.*\" = 20 }"
    } else {
        ""
    };
    Mistake { offset, cause: format!("{}{hint}", error.message()) }
}

fn read_tenants(tenants: &Value<'_>) -> Result<Policy, Mistake> {
    const EXPECTED: &str = "a table for each tenant, such as [tenants.acme]";
    let mut policy = Policy::default();
    for (key, value) in in_file_order(read_table(tenants, EXPECTED)?) {
        let name = parse_name(key, key.get_ref())?;
        policy.tenants.insert(name, read_rules(read_table(value, EXPECTED)?)?);
    }
    policy.validate().map_err(|error| Mistake {
        offset: offset_of_flaw(tenants, &error).unwrap_or(tenants.span().start),
        cause: error.to_string(),
    })?;
    Ok(policy)
}

fn read_rules(table: &DeTable<'_>) -> Result<TenantRules, Mistake> {
    let mut rules = TenantRules::default();
    for (key, value) in in_file_order(table) {
        match &**key.get_ref() {
            "clients" => rules.clients = read_list(value, read_client)?,
            "default_for" => rules.default_for = read_list(value, read_client)?,
            "features" => rules.features = Some(read_list(value, read_name)?),
            "cap" => rules.cap = read_units(value)?,
            "reserve" => {
                if let Some((_, units)) = leaves(value).iter().find(|(name, _)| name.contains('*'))
                {
                    let cause = "a reservation needs one feature, such as asr.tier1, not a pattern";
                    return Err(Mistake::at(units, cause));
                }
                rules.reserve = read_units(value)?;
            }
            "reserve_site" => rules.reserve_site = Some(read_name(value)?),
            "max_duration" => rules.max_duration_s = Some(read_seconds(value)?),
            name @ ("replaces_revision" | "soft_caps") => {
                return Err(Mistake::at(key, format!("`{name}` belongs above the first tenant")));
            }
            _ => {
                let mut advice = format!("A tenant has the keys {}", TENANT_KEYS.join(", "));
                if TENANT_KEYS.iter().any(|inner| value.get_ref().get(*inner).is_some()) {
                    advice += ". A name with dots needs quotes: [tenants.\"acme.example\"]";
                }
                return Err(unknown_key(key, &TENANT_KEYS, &advice));
            }
        }
    }
    Ok(rules)
}

fn unknown_key(key: &Key<'_>, known: &[&str], advice: &str) -> Mistake {
    let name = ShortText::from_text_lossy(key.get_ref());
    let suggestion = did_you_mean(name.as_str(), known.iter().copied());
    Mistake::at(key, format!("unknown key `{name}`{suggestion}. {advice}"))
}

fn read_table<'a, 'i>(value: &'a Value<'i>, expected: &str) -> Result<&'a DeTable<'i>, Mistake> {
    value.get_ref().as_table().ok_or_else(|| Mistake::wrong_type(value, expected))
}

fn read_list<T: Ord>(
    value: &Value<'_>,
    read_element: fn(&Value<'_>) -> Result<T, Mistake>,
) -> Result<BTreeSet<T>, Mistake> {
    let wrong_type = || Mistake::wrong_type(value, "a list in brackets, such as [\"a\", \"b\"]");
    value.get_ref().as_array().ok_or_else(wrong_type)?.iter().map(read_element).collect()
}

fn read_name<T: FromStr<Err = InvalidId>>(value: &Value<'_>) -> Result<T, Mistake> {
    let wrong_type = || Mistake::wrong_type(value, "a name in quotes");
    parse_name(value, value.get_ref().as_str().ok_or_else(wrong_type)?)
}

fn parse_name<T: FromStr<Err = InvalidId>, P>(
    place: &Spanned<P>,
    text: &str,
) -> Result<T, Mistake> {
    text.parse().map_err(|error| Mistake::at(place, error))
}

/// Rejects names that would match no certificate, because their calls would escape their caps.
fn read_client(value: &Value<'_>) -> Result<ShortText, Mistake> {
    let client: ShortText = read_name(value)?;
    let name = client.as_str();
    let cause = if name.is_empty() || name.trim() != name {
        "is empty, or has a space at its start or end"
    } else if name.contains('*') && name != ANY_CLIENT {
        "is a pattern: list each name, or write \"*\" for all clients"
    } else if name.starts_with("leasehold://") {
        "is a URI: write only the name at its end"
    } else if name.split('/').next().is_some_and(|address| address.parse::<IpAddr>().is_ok()) {
        "is an address or a network: write the name in the engine's certificate"
    } else {
        return Ok(client);
    };
    Err(Mistake::at(value, format!("the client `{name}` {cause}")))
}

fn read_units<T: FromStr<Err = InvalidId> + Ord>(
    table: &Value<'_>,
) -> Result<BTreeMap<T, Units>, Mistake> {
    read_table(table, "units by feature, such as { \"asr.tier1\" = 50 }")?;
    let mut by_feature = BTreeMap::new();
    for (name, value) in leaves(table) {
        if TENANT_KEYS.contains(&name.as_str()) && !value.get_ref().is_integer() {
            let cause = format!("`{name}` is among the features: move it up to its tenant's line");
            return Err(Mistake::at(value, cause));
        }
        let feature = parse_name(value, &name)?;
        let units = Units::new(read_number(value)?).map_err(|error| Mistake::at(value, error))?;
        if by_feature.insert(feature, units).is_some() {
            return Err(Mistake::at(value, format!("{name} is listed twice: keep one")));
        }
    }
    Ok(by_feature)
}

fn read_number(value: &Value<'_>) -> Result<u64, Mistake> {
    let wrong_type = || Mistake::wrong_type(value, "a whole number without quotes, such as 50");
    let number = value.get_ref().as_integer().ok_or_else(wrong_type)?;
    u64::from_str_radix(number.as_str(), number.radix())
        .map_err(|_| Mistake::at(value, "the number is negative or too large"))
}

fn read_seconds(value: &Value<'_>) -> Result<u32, Mistake> {
    let ms = match value.get_ref().as_str().map(parse_duration_ms) {
        Some(Err(error @ DurationError::AmbiguousUnit)) => {
            return Err(Mistake::at(value, error.to_string()));
        }
        parsed => parsed.and_then(Result::ok),
    };
    let seconds = ms.filter(|ms| ms.is_multiple_of(1_000)).map(|ms| ms / 1_000);
    seconds.and_then(|seconds| u32::try_from(seconds).ok()).ok_or_else(|| {
        let cause = "`max_duration` needs a time with its unit, in quotes and in whole seconds, \
                     such as \"90s\", \"4h\" or \"1h 30m\". Remove it to allow calls of any length";
        Mistake::at(value, cause)
    })
}

/// The values of a table by their dotted names. TOML reads `asr.tier1 = 5` without quotes as a
/// table `asr` with a key `tier1`, but it can only mean the feature.
fn leaves<'a, 'i>(table: &'a Value<'i>) -> Vec<(String, &'a Value<'i>)> {
    let mut found = Vec::new();
    for (key, value) in table.get_ref().as_table().into_iter().flat_map(in_file_order) {
        // Any name that is cut here is too long for a feature.
        let dotted = |name: &str| String::from(ShortText::from_text_lossy(name));
        let key = dotted(key.get_ref());
        let inner = if TENANT_KEYS.contains(&key.as_str()) { Vec::new() } else { leaves(value) };
        if inner.is_empty() {
            found.push((key, value));
        } else {
            found
                .extend(inner.iter().map(|(rest, leaf)| (dotted(&format!("{key}.{rest}")), *leaf)));
        }
    }
    found
}

fn in_file_order<'a, 'i>(table: &'a DeTable<'i>) -> Vec<(&'a Key<'i>, &'a Value<'i>)> {
    let mut entries: Vec<_> = table.iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    entries
}

fn offset_of_flaw(tenants: &Value<'_>, error: &PolicyError) -> Option<usize> {
    let location = error.flaw.location();
    let mut place = tenants.get_ref().get(error.tenant.as_str())?;
    if let Some(key) = location.key {
        place = place.get_ref().get(key)?;
    }
    if let Some(entry) = location.entry {
        place = match place.get_ref().as_array() {
            Some(list) => list.iter().find(|element| element.get_ref().as_str() == Some(&entry))?,
            None => leaves(place).into_iter().find(|(name, _)| *name == entry)?.1,
        };
    }
    Some(place.span().start)
}
