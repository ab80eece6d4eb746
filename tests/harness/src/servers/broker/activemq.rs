//! Runs Debian's ActiveMQ Classic without its web console.

use std::path::Path;

use crate::process::ChildProcess;

use super::{BrokerPorts, LOGIN, PASSCODE};

const ACTIVEMQ_HOME: &str = "/usr/share/activemq";
pub(super) const JAR_PATH: &str = "/usr/share/activemq/bin/activemq.jar";

const AUTHORIZATION_FILE: &str = "authorization.xml";

/// Starts the broker with the files in `dir`.
pub(super) fn launch(dir: &Path, ports: &BrokerPorts) -> Vec<ChildProcess> {
    let configuration = dir.join("activemq.xml");
    let text = configuration_text(dir, ports);
    std::fs::write(&configuration, text).expect("the broker's folder can be written");

    let property = |name: &str, value: &Path| format!("-D{name}={}", value.display());
    let mut command = ChildProcess::command("java");
    command
        .current_dir(dir)
        .args(["-Xms64m", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"])
        .arg(property("activemq.home", Path::new(ACTIVEMQ_HOME)))
        .arg(property("activemq.base", dir))
        .arg(property("activemq.conf", dir))
        .arg(property("activemq.data", &dir.join("data")))
        .arg(property("java.io.tmpdir", dir))
        .arg("-jar")
        .arg(JAR_PATH)
        .args(["start", &format!("xbean:file:{}", configuration.display())]);
    vec![ChildProcess::spawn("activemq", &mut command, &dir.join("activemq.log"))]
}

/// Restricts the user to the queues with these `names`, from the next start on.
pub(super) fn allow_only_queues(dir: &Path, names: &[&str]) {
    let queues = names.iter().map(|name| format!(r#"queue="{name}""#));
    let entries: String = queues
        .chain([r#"topic="ActiveMQ.Advisory.>""#.to_owned()])
        .map(|destination| {
            format!(r#"<authorizationEntry {destination} read="users" write="users" admin="users"/>"#)
        })
        .collect();
    let plugin = format!(
        "<authorizationPlugin><map><authorizationMap><authorizationEntries>{entries}</authorizationEntries>\
         </authorizationMap></map></authorizationPlugin>"
    );
    std::fs::write(dir.join(AUTHORIZATION_FILE), plugin).expect("the broker's folder can be written");
}

fn configuration_text(dir: &Path, ports: &BrokerPorts) -> String {
    format!(
        r#"<beans xmlns="http://www.springframework.org/schema/beans"
       xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
       xsi:schemaLocation="http://www.springframework.org/schema/beans http://www.springframework.org/schema/beans/spring-beans-2.0.xsd
                           http://activemq.apache.org/schema/core http://activemq.apache.org/schema/core/activemq-core.xsd">
  <broker xmlns="http://activemq.apache.org/schema/core" brokerName="packetboat" dataDirectory="{data}" useJmx="false">
    <plugins>
      <simpleAuthenticationPlugin anonymousAccessAllowed="true" anonymousUser="guest" anonymousGroup="users">
        <users><authenticationUser username="{LOGIN}" password="{PASSCODE}" groups="users"/></users>
      </simpleAuthenticationPlugin>
      {authorization}
    </plugins>
    <persistenceAdapter><kahaDB directory="{data}/kahadb"/></persistenceAdapter>
    <systemUsage><systemUsage>
      <memoryUsage><memoryUsage limit="128 mb"/></memoryUsage>
      <storeUsage><storeUsage limit="4 gb"/></storeUsage>
      <tempUsage><tempUsage limit="1 gb"/></tempUsage>
    </systemUsage></systemUsage>
    <transportConnectors>
      <transportConnector name="stomp" uri="stomp://127.0.0.1:{stomp}"/>
      <transportConnector name="openwire" uri="tcp://127.0.0.1:{openwire}"/>
    </transportConnectors>
  </broker>
</beans>
"#,
        authorization = std::fs::read_to_string(dir.join(AUTHORIZATION_FILE)).unwrap_or_default(),
        data = dir.join("data").display(),
        stomp = ports.stomp.number(),
        openwire = ports.native.number(),
    )
}
