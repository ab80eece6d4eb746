//! Lists names in a sentence.

/// The maximum number of nodes named in one message.
pub(crate) const MAX_LISTED_NAMES: usize = 3;

/// `a`, `a and b`, or `a, b, c and 2 more`.
pub fn format_name_list(names: &[impl AsRef<str>]) -> String {
    let mut items: Vec<_> = names
        .iter()
        .take(MAX_LISTED_NAMES)
        .map(|name| name.as_ref().to_owned())
        .collect();
    if names.len() > MAX_LISTED_NAMES {
        items.push(format!("{} more", names.len() - MAX_LISTED_NAMES));
    }

    let last = items.pop().unwrap_or_default();
    if items.is_empty() {
        last
    } else {
        format!("{} and {last}", items.join(", "))
    }
}
