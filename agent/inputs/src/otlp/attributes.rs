//! Decodes data point attributes. The points in a request share most attributes, so translations are cached. Does no
//! I/O.

use std::rc::Rc;

use forwarder::remote_write::protobuf::ProtobufReader;
use prost::Message as _;
use smallvec::SmallVec;
use topology::label_name::prometheus_label_name;
use topology::model::OtlpNamingScheme;

use super::messages::OtlpKeyValue;
use super::values::{format_attribute_value, put_label};

/// The cache is cleared when it reaches about this size.
const MAX_CACHE_BYTES: usize = 256 << 10;
/// The approximate memory overhead per cache entry, excluding its strings.
const CACHE_ENTRY_BYTES: usize = 256;
/// The size of the protobuf tags and lengths in a short label.
const LABEL_FRAMING_BYTES: usize = 6;

/// A translated attribute. Sorts by label, then by key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TranslatedAttribute {
    pub(super) label: String,
    key: String,
    pub(super) value: String,
    /// The label and its value, encoded as a protobuf field of a series.
    pub(super) encoded_label: Vec<u8>,
}

pub(super) type TranslatedAttributes = SmallVec<Rc<TranslatedAttribute>, 12>;

/// Decodes and translates attributes, with a cache.
#[derive(Default)]
pub(super) struct OtlpAttributeTranslator {
    /// Whether keys are normalized to Prometheus label names or left unchanged.
    normalizes_keys: bool,
    /// The cache, keyed by the encoded attribute.
    cache: foldhash::HashMap<Vec<u8>, Rc<TranslatedAttribute>>,
    cache_bytes: usize,
}

impl OtlpAttributeTranslator {
    pub(super) fn new(naming_scheme: &OtlpNamingScheme) -> Self {
        let normalizes_keys = *naming_scheme == OtlpNamingScheme::Prometheus;
        Self { normalizes_keys, ..Self::default() }
    }

    pub(super) fn translate(&self, key: String, value: String) -> Rc<TranslatedAttribute> {
        let label = if self.normalizes_keys {
            prometheus_label_name(&key)
        } else {
            key.clone()
        };
        let mut encoded_label = Vec::with_capacity(label.len() + value.len() + LABEL_FRAMING_BYTES);
        put_label(&label, [&value, ""], &mut encoded_label);
        Rc::new(TranslatedAttribute { label, key, value, encoded_label })
    }

    /// Reads the attributes from field `field_number` of `point`. Returns `None` if any is malformed.
    pub(super) fn read_point_attributes(
        &mut self,
        point: &[u8],
        field_number: u64,
    ) -> Option<TranslatedAttributes> {
        if self.cache_bytes > MAX_CACHE_BYTES {
            self.cache = foldhash::HashMap::default();
            self.cache_bytes = 0;
        }

        let mut fields = ProtobufReader(point);
        let mut attributes = TranslatedAttributes::new();
        while let Some((number, value)) = fields.next().ok()? {
            if number != field_number {
                continue;
            }

            let message = value.bytes().ok()?;
            let attribute = match self.cache.get(message) {
                Some(attribute) => Rc::clone(attribute),
                None => self.decode_and_cache(message)?,
            };
            attributes.push(attribute);
        }
        Some(attributes)
    }

    fn decode_and_cache(&mut self, message: &[u8]) -> Option<Rc<TranslatedAttribute>> {
        let OtlpKeyValue { key, value } = OtlpKeyValue::decode(message).ok()?;
        let attribute = self.translate(key, format_attribute_value(value));

        // The attribute holds its text up to three times: as the key, as the label with its value, and encoded.
        self.cache_bytes += CACHE_ENTRY_BYTES + message.len() + 3 * attribute.encoded_label.len();
        self.cache.insert(message.to_vec(), Rc::clone(&attribute));
        Some(attribute)
    }
}

/// Appends the label that these attributes share. Their values are joined by `;`.
pub(super) fn put_joined_label(attributes: &[Rc<TranslatedAttribute>], out: &mut Vec<u8>) {
    let leading_empty_values = attributes
        .iter()
        .take_while(|attribute| attribute.value.is_empty())
        .count();
    match &attributes[leading_empty_values..] {
        [] => {}
        [attribute] => out.extend_from_slice(&attribute.encoded_label),
        attributes => {
            let values: Vec<_> = attributes.iter().map(|attribute| attribute.value.as_str()).collect();
            put_label(&attributes[0].label, [&values.join(";"), ""], out);
        }
    }
}
