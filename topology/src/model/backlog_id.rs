//! The name of a backlog, as the spool stores it and as commands, metrics and watermarks show it.

use std::fmt;

use super::{Link, ShardLinkName};

/// Takes the place of the link in the name of a subscriber backlog. No link may have this name.
pub(crate) const SUBSCRIBERS_LINK_NAME: &str = "subscribers";

/// Identifies a backlog within the spool of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BacklogId<'a> {
    /// `LINK` or `LINK:QUEUE`: the backlog that a link sends.
    Link {
        /// The name of the link.
        link: &'a str,
        /// `None` for the default queue, so that its backlog keeps its name when other queues are added.
        queue: Option<&'a str>,
    },
    /// `subscribers:QUEUE`: the backlog that the subscribers of this queue fetch.
    Subscribers(&'a str),
}

impl<'a> BacklogId<'a> {
    /// The backlog of `queue` that `link` sends, in a mesh with this `default_queue`.
    pub fn for_link(link: &'a str, queue: &'a str, default_queue: &str) -> Self {
        let queue = if queue == default_queue { None } else { Some(queue) };
        Self::Link { link, queue }
    }

    /// Parses the name of a backlog or of a link.
    pub fn parse(name: &'a str) -> Self {
        // The name of a shard link contains colons itself.
        let separator = match ShardLinkName::parse(name) {
            Some(_) => name.find(":/"),
            None => name.find(':'),
        };
        let Some(separator) = separator else {
            return Self::Link { link: name, queue: None };
        };

        let (link, queue) = (&name[..separator], &name[separator + 1..]);
        if link == SUBSCRIBERS_LINK_NAME {
            return Self::Subscribers(queue);
        }
        Self::Link { link, queue: Some(queue) }
    }

    /// The name of its `forward` entry, which all shards of a ring share. `None` for a subscriber backlog.
    pub fn declared_link(self) -> Option<&'a str> {
        match self {
            Self::Link { link, .. } => link.split(':').next(),
            Self::Subscribers(_) => None,
        }
    }
}

impl Link {
    /// The name of its `forward` entry, which all shards of a ring share.
    pub fn declared_name(&self) -> &str {
        BacklogId::parse(&self.name).declared_link().unwrap_or_default()
    }
}

impl fmt::Display for BacklogId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link { link, queue: None } => f.write_str(link),
            Self::Link { link, queue: Some(queue) } => write!(f, "{link}:{queue}"),
            Self::Subscribers(queue) => write!(f, "{SUBSCRIBERS_LINK_NAME}:{queue}"),
        }
    }
}

/// Whether a command for `target` applies to `backlog`. A link includes its queues, and a ring its shards.
pub fn is_same_or_parent_link(target: &str, backlog: &str) -> bool {
    backlog
        .strip_prefix(target)
        .is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_parsed_and_printed_again() {
        let link = |link, queue| BacklogId::Link { link, queue };
        for (name, id, declared_link) in [
            ("eu", link("eu", None), Some("eu")),
            ("eu:/queue/a:1", link("eu", Some("/queue/a:1")), Some("eu")),
            ("eu:billing", link("eu", Some("billing")), Some("eu")),
            ("ring:[::1]:2003", link("ring:[::1]:2003", None), Some("ring")),
            ("ring:g:2003:b:/queue/a", link("ring:g:2003:b", Some("/queue/a")), Some("ring")),
            ("subscribers:/queue/a", BacklogId::Subscribers("/queue/a"), None),
        ] {
            assert_eq!(BacklogId::parse(name), id);
            assert_eq!((id.to_string().as_str(), id.declared_link()), (name, declared_link));
        }
    }
}
