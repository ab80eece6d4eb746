//! Running statistics of the points in one bucket, from which every function can be computed.

use topology::model::AggregateFunction;

/// The statistics of at least one value.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Summary {
    count: f64,
    sum: f64,
    min: f64,
    max: f64,
    last: f64,
    /// The sum of the squared deviations from the mean.
    squared_deviations: f64,
}

impl Summary {
    pub(super) fn from_value(value: f64) -> Self {
        Self {
            count: 1.0,
            sum: value,
            min: value,
            max: value,
            last: value,
            squared_deviations: 0.0,
        }
    }

    /// Adds values that were accepted `later`. The variance uses the algorithm of Chan et al., because a sum of squares
    /// would lose all precision for large values.
    pub(super) fn merge(&mut self, later: &Self) {
        let mean_difference = later.mean() - self.mean();
        let weight = self.count * later.count / (self.count + later.count);
        self.squared_deviations += later.squared_deviations + mean_difference * mean_difference * weight;

        self.count += later.count;
        self.sum += later.sum;
        self.min = self.min.min(later.min);
        self.max = self.max.max(later.max);
        self.last = later.last;
    }

    pub(super) fn evaluate(&self, function: AggregateFunction) -> f64 {
        match function {
            AggregateFunction::Sum => self.sum,
            AggregateFunction::Count => self.count,
            AggregateFunction::Min => self.min,
            AggregateFunction::Max => self.max,
            AggregateFunction::Avg => self.mean(),
            AggregateFunction::Range => self.max - self.min,
            AggregateFunction::Stddev => self.variance().sqrt(),
            AggregateFunction::Variance => self.variance(),
            AggregateFunction::Last => self.last,
        }
    }

    fn mean(&self) -> f64 {
        self.sum / self.count
    }

    fn variance(&self) -> f64 {
        self.squared_deviations / self.count
    }

    /// The stored form.
    pub(super) fn to_numbers(self) -> [f64; 6] {
        [self.count, self.sum, self.min, self.max, self.last, self.squared_deviations]
    }

    pub(super) fn from_numbers([count, sum, min, max, last, squared_deviations]: [f64; 6]) -> Self {
        Self { count, sum, min, max, last, squared_deviations }
    }
}
