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
        let segments: Vec<&str> = dotted_name.split('.').collect();
        let name_start = self.before_name.len();
        let name_end = segments.len().checked_sub(self.after_name.len())?;
        if name_start >= name_end {
            return None;
        }

        let mut labels = Vec::new();
        let template = self.before_name.iter().chain(&self.after_name);
        let outer_segments = segments[..name_start].iter().chain(&segments[name_end..]);
        for (part, &segment) in template.zip(outer_segments) {
            match part {
                LabelTemplateSegment::Text(text) if text == segment => {}
                LabelTemplateSegment::Text(_) => return None,
                LabelTemplateSegment::Label(label) => labels.push((label.as_str(), segment)),
            }
        }

        let mut name = segments[name_start..name_end]
            .join("_")
            .replace(|char: char| !char.is_ascii_alphanumeric() && char != ':', "_");
        if name.starts_with(|char: char| char.is_ascii_digit()) {
            name.insert(0, '_');
        }
        Some(LabeledSeries { name, labels })
    }
}
