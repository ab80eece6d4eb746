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

#[derive(Default)]
pub(super) struct AttributeReader {
    /// Whether keys are normalized to Prometheus label names or left unchanged.
    translates: bool,
    /// The cache, keyed by the encoded attribute.
    known: foldhash::HashMap<Vec<u8>, Rc<Attribute>>,
    known_bytes: usize,
}

impl AttributeReader {
    pub(super) fn new(translates: bool) -> Self {
        Self { translates, ..Self::default() }
    }

    pub(super) fn attribute(&self, key: String, value: String) -> Rc<Attribute> {
        let label = if self.translates { names::label(&key) } else { key.clone() };
        let mut field = Vec::with_capacity(label.len() + value.len() + 6);
        put_label(&label, [&value, ""], &mut field);
        Rc::new(Attribute { label, key, value, field })
    }

    /// Reads the attributes from field `number` of `point`. Returns `None` if any is malformed.
    pub(super) fn read(&mut self, point: &[u8], number: u64) -> Option<Attributes> {
        if self.known_bytes > KNOWN_BYTES_MAX {
            *self = Self::new(self.translates);
        }
        let (mut fields, mut attributes) = (Fields(point), Attributes::new());
        while let Some((found, value)) = fields.next().ok()? {
            if found == number {
                let message = value.bytes().ok()?;
                attributes.push(self.known.get(message).cloned().or_else(|| self.learn(message))?);
            }
        }
        Some(attributes)
    }

    fn learn(&mut self, message: &[u8]) -> Option<Rc<Attribute>> {
        let KeyValue { key, value } = KeyValue::decode(message).ok()?;
        let attribute = self.attribute(key, text(value));
        self.known_bytes += 256 + message.len() + 3 * attribute.field.len();
        self.known.insert(message.to_vec(), Rc::clone(&attribute));
        Some(attribute)
    }
}

/// Appends the label that these attributes share. Their values are joined by `;`.
pub(super) fn put_joined(attributes: &[Rc<Attribute>], out: &mut Vec<u8>) {
    match &attributes[attributes.iter().take_while(|it| it.value.is_empty()).count()..] {
        [] => {}
        [only] => out.extend_from_slice(&only.field),
        all => {
            put_label(&all[0].label, [&Vec::from_iter(all.iter().map(|it| &*it.value)).join(";"), ""], out)
        }
    }
}
