//! Decodes data point attributes. The points in a request share most attributes, so translations are cached. Does no
//! I/O.

use std::rc::Rc;

use forwarder::remote_write::protobuf::Fields;
use prost::Message as _;
use smallvec::SmallVec;

use super::messages::KeyValue;
use super::names;
use super::values::{put_label, text};

/// The cache is cleared when it reaches about this size.
const KNOWN_BYTES_MAX: usize = 256 << 10;
/// The approximate memory overhead per cache entry, excluding its strings.
const CACHE_ENTRY_BYTES: usize = 256;
/// The size of the protobuf tags and lengths in a short label.
const LABEL_FRAMING_BYTES: usize = 6;

/// A translated attribute. Sorts by label, then by key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Attribute {
    pub(super) label: String,
    key: String,
    pub(super) value: String,
    /// The label and its value, encoded as a protobuf field of a series.
    pub(super) field: Vec<u8>,
}

pub(super) type Attributes = SmallVec<[Rc<Attribute>; 12]>;

/// Decodes and translates attributes, with a cache.
#[derive(Default)]
pub(super) struct AttributeReader {
    /// Whether keys are normalized to Prometheus label names or left unchanged.
    translates: bool,
    /// The cache, keyed by the encoded attribute.
    known: foldhash::HashMap<Vec<u8>, Rc<Attribute>>,
    known_bytes: usize,
}

impl AttributeReader {
    pub(super) fn new(normalizes_keys: bool) -> Self {
        Self { translates: normalizes_keys, ..Self::default() }
    }

    pub(super) fn attribute(&self, key: String, value: String) -> Rc<Attribute> {
        let label = if self.translates { names::label(&key) } else { key.clone() };
        let mut field = Vec::with_capacity(label.len() + value.len() + LABEL_FRAMING_BYTES);
        put_label(&label, [&value, ""], &mut field);
        Rc::new(Attribute { label, key, value, field })
    }

    /// Reads the attributes from field `field_number` of `point`. Returns `None` if any is malformed.
    pub(super) fn read(&mut self, point: &[u8], field_number: u64) -> Option<Attributes> {
        if self.known_bytes > KNOWN_BYTES_MAX {
            *self = Self::new(self.translates);
        }

        let mut fields = Fields(point);
        let mut attributes = Attributes::new();
        while let Some((number, value)) = fields.next().ok()? {
            if number != field_number {
                continue;
            }

            let message = value.bytes().ok()?;
            let attribute = match self.known.get(message) {
                Some(attribute) => Rc::clone(attribute),
                None => self.learn(message)?,
            };
            attributes.push(attribute);
        }
        Some(attributes)
    }

    fn learn(&mut self, message: &[u8]) -> Option<Rc<Attribute>> {
        let KeyValue { key, value } = KeyValue::decode(message).ok()?;
        let attribute = self.attribute(key, text(value));

        // The attribute holds its text up to three times: as the key, as the label with its value, and encoded.
        self.known_bytes += CACHE_ENTRY_BYTES + message.len() + 3 * attribute.field.len();
        self.known.insert(message.to_vec(), Rc::clone(&attribute));
        Some(attribute)
    }
}

/// Appends the label that these attributes share. Their values are joined by `;`.
pub(super) fn put_joined(attributes: &[Rc<Attribute>], out: &mut Vec<u8>) {
    let leading_empty_values = attributes.iter().take_while(|attribute| attribute.value.is_empty()).count();
    match &attributes[leading_empty_values..] {
        [] => {}
        [attribute] => out.extend_from_slice(&attribute.field),
        attributes => {
            let values: Vec<_> = attributes.iter().map(|attribute| attribute.value.as_str()).collect();
            put_label(&attributes[0].label, [&values.join(";"), ""], out);
        }
    }
}
