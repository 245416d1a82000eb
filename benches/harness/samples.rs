//! Medians and other quantiles.

use std::time::Duration;

/// Samples of one quantity.
#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
pub struct Samples(Vec<f64>);

impl Samples {
    /// Adds a sample.
    pub fn add(&mut self, value: f64) {
        self.0.push(value);
    }

    /// Adds a time, in milliseconds.
    pub fn add_ms(&mut self, duration: Duration) {
        self.add(duration.as_secs_f64() * 1e3);
    }

    /// The number of samples.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no sample.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value below which this share of the samples lies. NaN if there are no samples.
    pub fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let at = ((sorted.len() as f64 - 1.0) * share).round().max(0.0) as usize;
        sorted.get(at).copied().unwrap_or(f64::NAN)
    }

    /// The median.
    pub fn p50(&self) -> f64 {
        self.quantile(0.5)
    }

    /// The 99th percentile.
    pub fn p99(&self) -> f64 {
        self.quantile(0.99)
    }

    /// The smallest and the largest sample.
    pub fn range(&self) -> (f64, f64) {
        (self.quantile(0.0), self.quantile(1.0))
    }

    /// Such as `1.25 ms (1.10–1.70)`.
    pub fn median_and_range(&self, unit: &str) -> String {
        let (median, (min, max)) = (self.p50(), self.range());
        let is_whole = self.0.iter().all(|value| value.fract() == 0.0);
        let digits = if is_whole { 0 } else { (2.0 - median.abs().log10().floor()).clamp(0.0, 3.0) as usize };
        let text = format!("{median:.digits$} {unit}").trim_end().to_owned();
        if self.len() > 1 { format!("{text} ({min:.digits$}–{max:.digits$})") } else { text }
    }
}

impl FromIterator<f64> for Samples {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_do_not_depend_on_the_order() {
        let samples: Samples = (0..=100).map(|number| f64::from(number * 37 % 101)).collect();
        assert_eq!((samples.p50(), samples.p99(), samples.range()), (50.0, 99.0, (0.0, 100.0)));
        assert!(Samples::default().p50().is_nan());
    }

    #[test]
    fn text_has_three_digits_and_no_fraction_of_a_count() {
        let text = |values: &[f64], unit| values.iter().copied().collect::<Samples>().median_and_range(unit);
        assert_eq!(text(&[1.7, 1.1, 1.254], "ms"), "1.25 ms (1.10–1.70)");
        assert_eq!(text(&[0.0, 2.0, 0.0], ""), "0 (0–2)");
        assert_eq!(text(&[1234.6], "MiB"), "1235 MiB");
    }
}
