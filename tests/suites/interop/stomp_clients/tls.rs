//! Third-party STOMP clients over TLS. Each trusts only our CA, and runs the same scenarios as without TLS.
//!
//! PECL stomp is missing, because Debian builds it without TLS: `php -i` says "SSL Support => disabled".

use tests::certificates::CertificateAuthority;
use tests::deployment::running_agent::{ClientTlsPaths, RunningAgent};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

use super::WAIT_TIMEOUT;
use super::client::ThirdPartyClient;
use super::subscriber::{check_ack_modes, check_heartbeats, check_nack_redelivery};

/// ruby-stomp presents no client certificate. It reads only RSA keys, using a method that newer Ruby versions lack.
#[test]
fn ruby_stomp_works_over_tls() {
    check_client_over_tls(ThirdPartyClient::Ruby, false);
    check_heartbeats(&RunningAgent::for_tls_subscribers(false), ThirdPartyClient::Ruby, &["1.2"]);
}

#[test]
fn pythons_client_works_over_tls() {
    check_client_over_tls(ThirdPartyClient::Python, true);
    check_heartbeats(&RunningAgent::for_tls_subscribers(true), ThirdPartyClient::Python, &["1.2"]);
}

#[test]
fn perls_client_works_over_tls() {
    check_client_over_tls(ThirdPartyClient::Perl, true);
}

#[test]
fn nodes_client_works_over_tls() {
    check_client_over_tls(ThirdPartyClient::Node, true);
    check_heartbeats(&RunningAgent::for_tls_subscribers(true), ThirdPartyClient::Node, &["1.2"]);
}

/// The crate's `connect` supports only plain TCP, so the client uses its codec over a TLS stream.
#[test]
fn the_tokio_stomp_client_works_over_tls() {
    check_client_over_tls(ThirdPartyClient::Rust, true);
}

/// Checks that the client can send and acknowledge, that unacknowledged and rejected messages are redelivered, and that
/// it trusts no other CA.
fn check_client_over_tls(client: ThirdPartyClient, mutual: bool) {
    check_ack_modes(&RunningAgent::for_tls_subscribers(mutual), client, &["1.2"]);
    check_nack_redelivery(&RunningAgent::for_tls_subscribers(mutual), client, &["1.2"]);
    assert_rejects_unknown_ca(client, mutual);
}

fn assert_rejects_unknown_ca(client: ThirdPartyClient, mutual: bool) {
    let edge = RunningAgent::for_tls_subscribers(mutual);
    let client_certificate = edge.tls().and_then(|tls| tls.client_certificate.clone());
    let other = ClientTlsPaths {
        ca: CertificateAuthority::new(edge.scratch().path(), "other").cert_path(),
        client_certificate,
    };

    let points = TestPoints::new(&format!("other.{}", client.name()), 2, 4);
    let output = client.try_to_produce(&edge, Some(&other), &points.lines(points.all()));
    assert!(!output.status.success(), "{client:?}: {output:?}");

    poll_until(WAIT_TIMEOUT, "the agent to say why", || {
        let log = edge.agent.log();
        ok_if(
            log.contains("does not trust the CA") || log.contains("disconnected during the TLS handshake"),
            log,
        )
    });
    edge.wait_for_subscriber_counts(0, 0);
}
