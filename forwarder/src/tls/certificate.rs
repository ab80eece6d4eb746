//! Parses certificates. Only this module uses x509-parser. Trust decisions are left to rustls.

use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name, X509Version};

/// The names and validity period of a certificate. Parsing does not verify them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The DNS names of its subjectAltName.
    pub dns_names: Vec<String>,
    /// The addresses of its subjectAltName.
    pub addresses: Vec<IpAddr>,
    /// Its common name, if it has exactly one.
    pub common_name: Option<String>,
    /// The distinguished name of the subject.
    pub subject: String,
    /// The distinguished name of the issuing CA.
    pub issuer: String,
    /// Valid from, in seconds since the Unix epoch.
    pub not_before_seconds: i64,
    /// Valid to, in seconds since the Unix epoch.
    pub not_after_seconds: i64,
    /// Whether it may sign other certificates.
    pub is_ca: bool,
    /// Whether it has X.509 version 1, which has no extensions.
    pub is_version_1: bool,
}

impl CertificateInfo {
    /// Parses a certificate. Returns `None` if `der` is not one.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, x509) = X509Certificate::from_der(der).ok()?;
        let alt_names = match x509.subject_alternative_name() {
            Ok(Some(extension)) => extension.value.general_names.as_slice(),
            Ok(None) | Err(_) => &[],
        };

        let mut dns_names = Vec::new();
        let mut addresses = Vec::new();
        for name in alt_names {
            match name {
                GeneralName::DNSName(name) => dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => addresses.extend(parse_ip_address(bytes)),
                _ => {}
            }
        }

        Some(Self {
            dns_names,
            addresses,
            common_name: unique_common_name(x509.subject()),
            subject: sanitize_for_log(&x509.subject().to_string()),
            issuer: sanitize_for_log(&x509.issuer().to_string()),
            not_before_seconds: x509.validity().not_before.timestamp(),
            not_after_seconds: x509.validity().not_after.timestamp(),
            is_ca: x509.is_ca(),
            is_version_1: x509.version() == X509Version::V1,
        })
    }

    /// Every name that identifies its owner: DNS names, addresses, and the common name.
    pub fn subject_names(&self) -> Vec<String> {
        let mut names = self.dns_names.clone();
        names.extend(self.addresses.iter().map(IpAddr::to_string));

        if let Some(common_name) = &self.common_name
            && !self.dns_names.contains(common_name)
        {
            names.push(common_name.clone());
        }
        names
    }

    /// Whether it names any host or address.
    pub fn has_alt_names(&self) -> bool {
        !self.dns_names.is_empty() || !self.addresses.is_empty()
    }

    /// The hosts and addresses that it is valid for, formatted for a message.
    pub fn format_hosts(&self) -> String {
        const MAX_LISTED_HOSTS: usize = 8;

        let mut hosts: Vec<_> = self.dns_names.iter().map(|name| sanitize_for_log(name)).collect();
        hosts.extend(self.addresses.iter().map(IpAddr::to_string));

        let omitted_count = hosts.len().saturating_sub(MAX_LISTED_HOSTS);
        hosts.truncate(MAX_LISTED_HOSTS);
        let list = hosts.join(", ");
        if omitted_count > 0 {
            format!("{list} and {omitted_count} more")
        } else {
            list
        }
    }

    /// Why the certificate is not valid at `now_seconds`. `None` if it is.
    pub fn validity_period_error(&self, now_seconds: i64) -> Option<String> {
        if now_seconds > self.not_after_seconds {
            return Some(format!(
                "has expired: it was valid until {}",
                format_rfc3339(self.not_after_seconds)
            ));
        }
        if now_seconds < self.not_before_seconds {
            return Some(format!(
                "is not valid yet: it becomes valid at {} (check this host's clock, which shows {})",
                format_rfc3339(self.not_before_seconds),
                format_rfc3339(now_seconds)
            ));
        }
        None
    }
}

fn parse_ip_address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        _ => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

/// The common name, if there is exactly one. With several, implementations disagree on which applies.
fn unique_common_name(subject: &X509Name<'_>) -> Option<String> {
    let mut names = subject.iter_common_name();
    match (names.next(), names.next()) {
        (Some(name), None) => name.as_str().ok().map(str::to_owned),
        _ => None,
    }
}

/// Sanitizes and truncates text from a peer for a single log line.
fn sanitize_for_log(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    text.chars()
        .take(MAX_CHARS)
        .map(|char| if char.is_control() { '?' } else { char })
        .collect()
}

/// Formats a Unix timestamp in seconds as a date.
pub(super) fn format_rfc3339(seconds: i64) -> String {
    let Ok(seconds) = u64::try_from(seconds) else {
        return "a time before 1970".to_owned();
    };

    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(MAX_DATE_SECONDS));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The end of the year 9999. No certificate can name a later time.
const MAX_DATE_SECONDS: u64 = 253_402_300_799;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{CertificateSpec, TestCertificateAuthority};

    fn issue_and_parse(leaf: CertificateSpec) -> CertificateInfo {
        CertificateInfo::parse(&TestCertificateAuthority::new("ca").issue(leaf).chain[0]).unwrap()
    }

    #[test]
    fn a_certificate_has_names_and_a_validity_period() {
        let certificate = issue_and_parse(CertificateSpec {
            validity_years: (2020, 2021),
            ..CertificateSpec::for_hosts(&["a.test", "*.b.test", "10.0.0.1", "::1"])
        });

        assert_eq!(certificate.dns_names, ["a.test", "*.b.test"]);
        assert_eq!(certificate.format_hosts(), "a.test, *.b.test, 10.0.0.1, ::1");
        assert_eq!(certificate.common_name.as_deref(), Some("leaf"));
        assert_eq!(certificate.subject, "CN=leaf");
        assert_eq!(certificate.issuer, "CN=ca");
        assert_eq!(certificate.subject_names(), ["a.test", "*.b.test", "10.0.0.1", "::1", "leaf"]);
        assert!(!certificate.is_ca);

        assert_eq!(format_rfc3339(certificate.not_before_seconds), "2020-01-01T00:00:00Z");
        let end = certificate.not_after_seconds;
        assert_eq!(certificate.validity_period_error(end), None);
        let expired = "has expired: it was valid until 2021-01-01T00:00:00Z";
        assert_eq!(certificate.validity_period_error(end + 1).as_deref(), Some(expired));

        let early = certificate
            .validity_period_error(certificate.not_before_seconds - 1)
            .unwrap();
        assert!(early.starts_with("is not valid yet: it becomes valid at 2020-01-01T00:00:00Z"), "{early}");
        assert!(early.contains("which shows 2019-12-31T23:59:59Z"), "{early}");
    }

    #[test]
    fn many_names_are_not_all_shown() {
        let names: Vec<String> = (0..10).map(|number| format!("h{number}.test")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert!(
            issue_and_parse(CertificateSpec::for_hosts(&names))
                .format_hosts()
                .ends_with("h7.test and 2 more")
        );
    }

    #[test]
    fn a_certificate_without_names_matches_no_host() {
        let certificate = issue_and_parse(CertificateSpec::for_hosts(&[]));
        assert!(!certificate.has_alt_names());
        assert_eq!(certificate.format_hosts(), "");
    }

    #[test]
    fn a_repeated_name_counts_once() {
        assert_eq!(
            issue_and_parse(CertificateSpec {
                common_name: "a.test".into(),
                ..CertificateSpec::for_hosts(&["a.test"])
            })
            .subject_names(),
            ["a.test"]
        );
    }

    #[test]
    fn invalid_bytes_are_no_certificate() {
        assert_eq!(CertificateInfo::parse(b""), None);
        assert_eq!(CertificateInfo::parse(&[0x30; 100]), None);
    }

    #[test]
    fn a_text_of_the_peer_is_shortened_to_one_line() {
        assert_eq!(sanitize_for_log("a\nb\u{1b}[31m"), "a?b?[31m");
        assert_eq!(sanitize_for_log(&"x".repeat(999)).len(), 200);
    }

    #[test]
    fn every_time_has_a_date() {
        assert_eq!(format_rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_rfc3339(-1), "a time before 1970");
        assert_eq!(format_rfc3339(i64::MAX), "9999-12-31T23:59:59Z");
    }
}
