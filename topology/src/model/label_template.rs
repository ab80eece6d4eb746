//! Extracts Prometheus labels from a dotted name, using a template such as `servers.{host}.{name}`.

/// A template for Graphite names. `check` ensures that it contains exactly one `{name}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelExtractionTemplate {
    pub(crate) before_name: Vec<LabelTemplateSegment>,
    pub(crate) after_name: Vec<LabelTemplateSegment>,
}

/// A dot-separated segment of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LabelTemplateSegment {
    Text(String),
    /// This segment of the name becomes a label value.
    Label(String),
}

impl LabelTemplateSegment {
    /// Adds `segment` to `labels` if this is a label. Returns `None` if it does not match.
    fn capture<'a>(&'a self, segment: &'a str, labels: &mut Vec<(&'a str, &'a str)>) -> Option<()> {
        match self {
            Self::Text(text) if text != segment => return None,
            Self::Text(_) => {}
            Self::Label(label) => labels.push((label, segment)),
        }
        Some(())
    }
}

/// A name and labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabeledSeries<'a> {
    /// The metric name, restricted to characters that every Prometheus version accepts.
    pub name: String,
    /// Labels with their values, in the order of the template.
    pub labels: Vec<(&'a str, &'a str)>,
}

impl LabelExtractionTemplate {
    /// The template `{name}`, which matches every name.
    pub fn whole_name() -> Self {
        Self { before_name: Vec::new(), after_name: Vec::new() }
    }

    /// Whether it creates a label with this `name`.
    pub(crate) fn has_label(&self, name: &str) -> bool {
        let mut segments = self.before_name.iter().chain(&self.after_name);
        segments.any(|segment| matches!(segment, LabelTemplateSegment::Label(label) if label == name))
    }

    /// Parses a dotted name. `{name}` captures one or more segments, joined by `_`, and each label captures one.
    /// Returns `None` if the name does not match.
    pub fn extract_series<'a>(&'a self, dotted_name: &'a str) -> Option<LabeledSeries<'a>> {
        let mut labels = Vec::new();
        let mut rest = dotted_name;
        for part in &self.before_name {
            let (segment, later_segments) = rest.split_once('.')?;
            part.capture(segment, &mut labels)?;
            rest = later_segments;
        }

        let labels_before_name = labels.len();
        for part in self.after_name.iter().rev() {
            let (earlier_segments, segment) = rest.rsplit_once('.')?;
            part.capture(segment, &mut labels)?;
            rest = earlier_segments;
        }
        labels[labels_before_name..].reverse();

        let mut name = String::with_capacity(rest.len() + 1);
        if rest.starts_with(|char: char| char.is_ascii_digit()) {
            name.push('_');
        }
        let is_allowed = |char: char| char.is_ascii_alphanumeric() || char == ':';
        name.extend(rest.chars().map(|char| if is_allowed(char) { char } else { '_' }));
        Some(LabeledSeries { name, labels })
    }
}
