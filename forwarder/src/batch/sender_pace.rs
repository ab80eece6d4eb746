//! The token bucket of a batch's sender, as the `packetboat-pace` header describes it.

use std::fmt;

/// The pace of the link that has sent a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SenderPace {
    /// Tells the links of one sender apart.
    pub(crate) link: u16,
    /// The usual lines per second.
    pub(crate) usual_rate: u32,
    /// The additional lines per second of a catch-up. 0 if the sender leaves the pace of its backlog to the reader.
    pub(crate) extra_rate: u32,
    pub(crate) depth: u32,
    /// The tokens that the message's lane has taken, including this message. The counter wraps around.
    pub(crate) tokens: u32,
    /// Whether the message is part of a catch-up. On a link that preserves order, its lane does not show that.
    pub(crate) is_delayed: bool,
}

impl SenderPace {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(':').map(|number| number.parse::<u32>().ok());
        Some(Self {
            link: numbers.next()??.try_into().ok()?,
            usual_rate: numbers.next()??,
            extra_rate: numbers.next()??,
            depth: numbers.next()??,
            tokens: numbers.next()??,
            is_delayed: numbers.next()?? == 1,
        })
    }
}

impl fmt::Display for SenderPace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { link, usual_rate, extra_rate, depth, tokens, is_delayed } = *self;
        write!(f, "{link}:{usual_rate}:{extra_rate}:{depth}:{tokens}:{}", u8::from(is_delayed))
    }
}
