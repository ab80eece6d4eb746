//! Reads series from the render API of graphite-web.

use std::time::Duration;

use anyhow::{Result, anyhow};
use forwarder::connect::passcode;
use forwarder::http::{StreamingHttpResponse, Uri};
use forwarder::tls::LazyTlsCredentials;
use futures_util::future::BoxFuture;
use serde::Deserialize;
use topology::model::GraphiteWebSettings;

/// The range of each query. It is within the finest archive of the usual retentions.
pub(super) const QUERY_RANGE: Duration = Duration::from_secs(3600);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// A series in a response of the render API.
#[derive(Debug, Deserialize)]
pub struct RenderApiSeries {
    /// Its name.
    pub target: String,
    /// Values and timestamps in seconds, oldest first. The last is the current interval.
    pub datapoints: Vec<(Option<f64>, i64)>,
}

impl RenderApiSeries {
    /// The instance name in a target such as `PREFIX.agents.INSTANCE.errors`, or in one of carbon-relay-ng.
    pub(super) fn instance_name(&self, prefix: &str) -> &str {
        let name = match self.target.strip_prefix(prefix) {
            Some(path) => path.split('.').nth(2),
            None => self
                .target
                .split('.')
                .find_map(|segment| segment.strip_prefix("instance_is_")),
        };
        name.unwrap_or(&self.target)
    }

    /// Whether the target ends with the segments of `name`, or has them before its last segment.
    pub(super) fn has_name(&self, name: &str) -> bool {
        let parent = self.target.rsplit_once('.').map_or("", |(parent, _)| parent);
        [&self.target, parent]
            .iter()
            .any(|path| path.strip_suffix(name).is_some_and(|start| start.ends_with('.')))
    }

    /// Whether it has any value in the queried range.
    pub(super) fn has_values(&self) -> bool {
        self.datapoints.iter().any(|(value, _)| value.is_some())
    }

    /// The precision of the timestamps.
    pub(super) fn step(&self) -> Duration {
        self.age_relative_to_newest(self.datapoints.len().saturating_sub(2))
    }

    /// The age of the data point at `index`.
    pub(super) fn age_relative_to_newest(&self, index: usize) -> Duration {
        let (_, newest) = self.datapoints[self.datapoints.len() - 1];
        let (_, timestamp) = self.datapoints[index];
        Duration::from_secs(newest.abs_diff(timestamp))
    }
}

/// Queries graphite-web. Implemented by [`HttpRenderApi`] and by the simulated Graphite.
pub trait RenderApi: Send + Sync {
    /// The series that match the `targets`, over the last hour.
    fn fetch<'a>(
        &'a self,
        web: &'a GraphiteWebSettings,
        targets: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<RenderApiSeries>>>;
}

/// A real graphite-web.
#[derive(Debug, Clone, Copy)]
pub struct HttpRenderApi;

impl RenderApi for HttpRenderApi {
    fn fetch<'a>(
        &'a self,
        web: &'a GraphiteWebSettings,
        targets: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<RenderApiSeries>>> {
        Box::pin(async move {
            let mut url = format!("{}/render?format=json&noCache=true&from=-1h", web.url.expose_secrets());
            for target in targets {
                url += &format!("&target={target}");
            }
            let url: Uri = url.parse()?;

            let authorization =
                passcode::load_authorization_header(web.login.as_deref(), web.passcode_file.as_deref())
                    .await?;
            let mut headers = Vec::new();
            if let Some(value) = authorization {
                headers.push(("authorization", value));
            }

            let credentials = LazyTlsCredentials::new(web.tls.clone());
            let response = StreamingHttpResponse::get(&url, &headers, REQUEST_TIMEOUT, &credentials).await?;
            let json = response.read_to_string(MAX_RESPONSE_BYTES, Duration::ZERO).await?;
            let mut series: Vec<RenderApiSeries> = serde_json::from_str(&json)
                .map_err(|_| anyhow!("the response is not from its render API"))?;

            series.retain(|series| web.includes_instance(series.instance_name(&web.prefix)));

            // The range of `u32` keeps all arithmetic on timestamps from overflowing.
            for (_, timestamp) in series.iter_mut().flat_map(|series| &mut series.datapoints) {
                *timestamp = (*timestamp).clamp(0, u32::MAX.into());
            }
            Ok(series)
        })
    }
}
