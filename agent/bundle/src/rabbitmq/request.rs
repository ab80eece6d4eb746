//! Words the request to the owner of a broker that gets no bundle.

use topology::Mesh;
use topology::humanize::ShellWord;
use topology::model::{Broker, BrokerAckMode};

use super::permissions::BrokerUsage;

/// Lists what the mesh needs from `broker`, with the commands for RabbitMQ.
pub(crate) fn request_for_owner(mesh: &Mesh, broker: &Broker) -> String {
    let usage = BrokerUsage::new(mesh, broker);
    let vhost = ShellWord::new(&broker.stomp.vhost);
    let endpoints: Vec<_> = broker.stomp.endpoints.iter().map(ToString::to_string).collect();
    let transport = if broker.stomp.tls.is_some() {
        "STOMP over TLS"
    } else {
        "STOMP"
    };

    let mut text = format!(
        "Send this request to the owner of the broker `{}`:\n\n  Our nodes connect to {} with {transport}, in the virtual host {vhost}.\n",
        broker.name,
        endpoints.join(", ")
    );
    if broker.stomp.tls.as_ref().is_some_and(|tls| tls.ca.is_some()) {
        text += "  We need the certificate of the CA that has signed the broker's certificate.\n";
    }
    if broker.acks != Some(BrokerAckMode::Broker) {
        text += "  Each agent declares a small queue for its acknowledgements, and all nodes share a private queue for the metrics.\n";
    }
    if !usage.permissions.is_empty() {
        text += "  They need these users, or these permissions in addition to those of an existing user:\n";
    }

    for (&login, allowed) in &usage.permissions {
        let user = ShellWord::new(login);
        let [configure, write, read] =
            [&allowed.configure, &allowed.write, &allowed.read].map(|names| names.to_regex());
        text += &format!(
            "    rabbitmqctl add_user {user}\n    rabbitmqctl set_permissions -p {vhost} {user} {} {} {}\n",
            ShellWord::new(&configure),
            ShellWord::new(&write),
            ShellWord::new(&read)
        );
        if broker.management.as_ref().is_some_and(|api| api.login == login) {
            text += &format!("    rabbitmqctl set_user_tags {user} monitoring\n");
        }
    }

    text + "  The queues of the metrics must have no TTL, no delivery limit, and no length limit that drops messages.\n"
}
