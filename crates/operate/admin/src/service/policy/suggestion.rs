//! Spelling suggestions by edit distance, for unknown keys, features, sites, tenants and clients.

/// The most typos in a name that is still suggested.
const MAX_EDIT_DISTANCE: usize = 2;

/// Returns a remark to append to `unknown`, or an empty text if no known name is similar.
pub(crate) fn did_you_mean<'a>(unknown: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let unknown = unknown.to_lowercase();
    let distances =
        known.into_iter().map(|name| (strsim::osa_distance(&unknown, &name.to_lowercase()), name));
    let closest = distances.min().filter(|(distance, _)| *distance <= MAX_EDIT_DISTANCE);
    closest.map(|(_, name)| format!(" (did you mean `{name}`?)")).unwrap_or_default()
}
