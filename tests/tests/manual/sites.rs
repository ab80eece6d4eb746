//! The pages "A mesh of three sites" and "A metric is missing" work as they say.
//!
//! Each site has its own network, `/etc` and `/var/lib`, so the commands run word for word. Only `apt` and `systemctl` do
//! nothing here: the test starts the agents itself, as their user.

use std::process::Command;

use tests::network::{Host, Network, can_make_networks};
use tests::packetboat::binary;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::wait::{until, when};

use crate::{LIMIT, Page, ROOT};

const NAMES: [&str; 3] = ["us", "dmz", "eu"];
/// The beginning of each script. All sites work in one folder, which stands for the copies of its files.
const SHELL: &str = r#"
    set -euo pipefail
    cd "$0"
    PATH=/var/lib/bin:$PATH
    apt() { :; }
    systemctl() { :; }
    sudo() { setpriv --reuid "$2" --regid "$2" --clear-groups "${@:3}"; }
"#;
/// Does what the package does, in private mounts. The arguments are the site, the binary and the lines of `/etc/hosts`.
const INSTALL: &str = r#"
    mkdir "$1" "$1/etc" "$1/lib" "$1/lib/bin"
    mount -t tmpfs tmpfs "$1/etc"
    mkdir "$1/etc/upper" "$1/etc/work"
    mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/etc/upper,workdir=$1/etc/work" /etc
    touch "$1/lib/bin/packetboat"
    mount --bind "$2" "$1/lib/bin/packetboat"
    mount --rbind "$1/lib" /var/lib
    echo "$3" >/etc/hosts
    id packetboat || useradd --system --user-group --no-log-init packetboat
    install -d /etc/packetboat /etc/prometheus
    # The page asks for 15 GiB of room. This disk takes only the memory of what it holds.
    mkdir /var/lib/packetboat
    mount -t tmpfs -o size=16g tmpfs /var/lib/packetboat
    install -d -m 0750 -o packetboat -g packetboat "/var/lib/packetboat/$1"
    echo installed
    exec sleep infinity
"#;

struct Site<'a> {
    name: &'static str,
    /// The process that keeps the mounts of the site.
    keeper: Process,
    scratch: &'a Scratch,
}

impl<'a> Site<'a> {
    fn install(name: &'static str, host: &Host, hosts_file: &str, scratch: &'a Scratch) -> Self {
        let [program, arguments @ ..] = host.wrapper();
        let mut command = Process::command(program);
        command.args(arguments).args(["unshare", "--mount", "bash", "-c", &format!("{SHELL}{INSTALL}")]);
        command.arg(scratch.path()).arg(name).arg(binary()).arg(hosts_file);
        let keeper = Process::spawn(name, &mut command, &scratch.path().join(format!("{name}.log")));
        until(LIMIT, name, || when(keeper.log().contains("installed"), keeper.log()));
        Self { name, keeper, scratch }
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Process::command("nsenter");
        command.args(["--mount", "--net", "--target", &self.keeper.id().to_string()]);
        command.args(["bash", "-c", &format!("{SHELL}{script}")]).arg(self.scratch.path());
        command
    }

    /// Repeats a script until it succeeds and prints `wanted`.
    fn shows(&self, script: &str, wanted: &str) {
        until(LIMIT, &format!("`{wanted}` from `{script}` on {}", self.name), || {
            let output = self.shell(script).output().unwrap();
            let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            when(output.status.success() && said.contains(wanted), said)
        });
    }

    /// Runs a script once, and returns what it prints.
    fn run(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        assert!(output.status.success(), "{script} on {}: {output:?}", self.name);
        String::from_utf8(output.stdout).unwrap()
    }

    fn start(&self, name: &str, program: &str) -> Process {
        let log = self.scratch.path().join(format!("{}-{name}.log", self.name));
        Process::spawn(name, &mut self.shell(&format!("exec {program}")), &log)
    }

    fn start_agent(&self) -> Process {
        let user = "setpriv --reuid packetboat --regid packetboat --clear-groups --pdeathsig KILL";
        let agent = self.start("agent", &format!("{user} packetboat agent {}", self.name));
        self.shows("packetboat status", "of mesh acme");
        agent
    }
}

#[test]
fn the_mesh_of_three_sites_works_as_the_page_says() {
    if !can_make_networks() {
        return;
    }
    let page = Page::of_manual("three-sites.md");
    let script = |heading: &str| page.section(heading).block("sh");
    let scratch = Scratch::new("three-sites");
    let (network, hosts) = Network::of(NAMES);
    open_the_firewalls(&page.section("2. Open the firewalls"), &network, &hosts);
    let names = NAMES.iter().zip(&hosts).map(|(name, host)| format!("{} {name}.example.net", host.ip()));
    let hosts_file = names.collect::<Vec<_>>().join("\n");
    let sites = [0, 1, 2].map(|it| Site::install(NAMES[it], &hosts[it], &hosts_file, &scratch));
    let [us, dmz, eu] = &sites;

    scratch.write("topology.yaml", &page.block("yaml"));
    for question in page.block("console").split("$ ").skip(1) {
        let (typed, answer) = question.split_once('\n').unwrap();
        assert_eq!(us.run(typed), answer);
    }
    us.run(&script("3. Make the certificates"));
    let [_us, _dmz, eu_agent] = sites.each_ref().map(|site| {
        site.run(&script("4. Start the agents").replace("site=us", &format!("site={}", site.name)));
        site.start_agent()
    });
    let graphite = eu.start("graphite", "packetboat sink");
    let arrives =
        |metric: &str| until(LIMIT, metric, || when(graphite.log().contains(metric), graphite.log()));

    us.shows(&script("5. Send a metric"), "accepts the login");
    dmz.shows(&script("5. Send a metric").replace("site=us", "site=dmz"), "valid");
    arrives("us.load 0.5 ");
    arrives("dmz.load 0.5 ");
    eu.shows(&script("6. Watch the mesh"), "3 of 3 nodes answer");

    eu.run(&script("7. Add the alerts"));
    let _prometheus = start_prometheus(eu, &page.block("yaml prometheus.yml"));
    let finds =
        |query: &str| eu.shows(&format!("promtool query instant http://127.0.0.1:9090 \"{query}\""), "=>");
    finds("sum(up) == 3");

    drop(eu_agent);
    finds("ALERTS{alertname='PacketboatDown', node='eu'}");
    finds("ALERTS{alertname='PacketboatLinkDown', node='us'}");
    look_for_a_missing_metric(us);
    let _eu_agent = eu.start_agent();
    arrives("web.load 0.7 ");
    arrives("web.test 1 ");
    eu.shows(&script("8. Rehearse an outage"), "Nothing is unexplained");
}

/// Allows the connections in the table of the page, and no others.
fn open_the_firewalls(section: &Page, network: &Network, hosts: &[Host; 3]) {
    let host = |name| &hosts[NAMES.iter().position(|known| *known == name).unwrap()];
    for row in section.text.lines().filter(|line| line.starts_with("| ")).skip(1) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        network.allow(host(cells[1]), host(cells[2]), cells[3].parse().unwrap());
    }
}

fn start_prometheus(site: &Site<'_>, config: &str) -> Process {
    let config = config.replace("/usr/share/packetboat", &format!("{ROOT}/deploy"));
    let quickly = "global: { scrape_interval: 2s, evaluation_interval: 2s }";
    site.scratch.write("prometheus.yml", &format!("{quickly}\n{config}"));
    site.start("prometheus", "prometheus --config.file=prometheus.yml --storage.tsdb.path=data")
}

/// Follows the page at an agent whose link is down. One line of the metric waits, and one was refused.
fn look_for_a_missing_metric(site: &Site<'_>) {
    site.run("printf 'web.load 0.7\nweb.load high\n' >/dev/tcp/127.0.0.1/2113");
    let page = Page::of_manual("missing-metric.md");
    let steps = page.blocks();
    let answers = ["link eu", "web.load high", "arrives in Graphite", "web.load 0.7", "eu", ""];
    assert_eq!(steps.len(), answers.len());
    for (step, answer) in steps.iter().zip(answers) {
        site.shows(&step.text.replace("edge", site.name), answer);
    }
}
