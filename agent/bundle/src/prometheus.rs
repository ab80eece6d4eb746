//! Generates the Prometheus bundle: the job, targets, alert rules, Alertmanager routes, and the script that installs them.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::Serialize;
use topology::Mesh;
use topology::model::HttpUrl;
use topology::targets::{ScrapeTarget, ScrapeTargetOptions};

use super::archive::BundleFile;
use super::server::{ServerBundle, TlsFiles};

const INSTALL_SCRIPT: &str = include_str!("prometheus/install.sh");
const RULES: &str = include_str!("../../../deploy/prometheus/rules.yaml");
const WATCHDOG_RULE: &str = include_str!("../../../deploy/prometheus/watchdog.yaml");
const ALERTMANAGER_CONFIG: &str = include_str!("../../../deploy/alertmanager/alertmanager.yaml");

/// A target group is one entry of a file for Prometheus service discovery.
#[derive(Debug, Serialize)]
pub struct ScrapeTargetGroup<'m> {
    targets: [String; 1],
    labels: BTreeMap<&'static str, &'m str>,
}

impl<'m> ScrapeTargetGroup<'m> {
    /// The group for scraping `target` at `url`.
    pub fn new(mesh: &'m Mesh, target: &ScrapeTarget<'m>, url: &HttpUrl) -> Self {
        // A `node` label would collide with the `node` label of the peer metrics.
        let mut labels = BTreeMap::from([("mesh", &*mesh.name), ("packetboat_node", target.name)]);
        if let Some(region) = target.region {
            labels.insert("region", region);
        }
        labels.insert("__scheme__", if url.is_tls { "https" } else { "http" });
        Self { targets: [url.endpoint.to_string()], labels }
    }
}

/// Builds the bundle. Prometheus presents `tls` to the nodes.
pub(super) fn bundle(mesh: &Mesh, deployment_id: &str, tls: Option<&TlsFiles>) -> Result<ServerBundle> {
    let mut groups = Vec::new();
    let mut skipped = Vec::new();
    for target in mesh.scrape_targets(ScrapeTargetOptions { host: None, prefers_tls: true }) {
        match &target.url {
            Ok(url) => groups.push(ScrapeTargetGroup::new(mesh, &target, url)),
            Err(_) => skipped.push(target.name),
        }
    }

    // A mesh name has no characters that are special in a script or a path.
    let script = INSTALL_SCRIPT
        .replace("@MESH@", &mesh.name)
        .replace("# @EXTRACT@\n", include_str!("extract.sh"))
        .replace("@DEPLOYMENT@", deployment_id);
    let mut bundle = ServerBundle::new(&script, tls);
    bundle.files.extend([
        BundleFile::public("job.yaml", job(&mesh.name, tls.is_some())),
        BundleFile::public("targets.json", serde_json::to_string_pretty(&groups)? + "\n"),
        BundleFile::public("rules.yaml", RULES),
        BundleFile::public("watchdog.yaml", WATCHDOG_RULE),
        BundleFile::public("alertmanager.yaml", ALERTMANAGER_CONFIG),
    ]);

    if !skipped.is_empty() {
        bundle.notes.push(format!(
            "Prometheus does not scrape nodes whose status listener is unreachable from other hosts, as in a DMZ: {}",
            skipped.join(", ")
        ));
    }
    Ok(bundle)
}

/// Returns the entry for `scrape_configs`, indented like the entries in Debian's `prometheus.yml`.
fn job(mesh: &str, has_tls: bool) -> String {
    let directory = format!("/etc/prometheus/packetboat/{mesh}");
    let mut text = format!("  - job_name: packetboat-{mesh}\n");
    text += &format!("    file_sd_configs: [{{ files: [{directory}/targets.json] }}]\n");

    if has_tls {
        text += "    tls_config:\n";
        for kind in ["ca", "cert", "key"] {
            text += &format!("      {kind}_file: {directory}/{kind}.pem\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use topology::Topology;

    use super::*;

    #[test]
    fn unreachable_nodes_are_reported_instead_of_scraped() {
        let mesh = Topology::parse(
            "mesh: acme
agents:
  us: { host: us, open: true, listen: { stomp: '127.0.0.1:1', http: '0.0.0.0:2' } }
  dmz: { host: dmz, listen: { stomp: '127.0.0.1:1', http: '127.0.0.1:2' } }",
        )
        .unwrap();

        let bundle = bundle(&mesh, "1", None).unwrap();

        let targets = bundle.files.iter().find(|file| file.name == "targets.json").unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&targets.content).unwrap(),
            json!([{ "targets": ["us:2"], "labels": { "__scheme__": "http", "mesh": "acme", "packetboat_node": "us" } }])
        );
        assert!(bundle.notes[0].ends_with(": dmz"));
    }
}
