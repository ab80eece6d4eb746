//! Creates test CAs and certificates with the `openssl` command.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A certificate authority that keeps all its files in one directory.
#[derive(Debug)]
pub struct CertificateAuthority {
    dir: PathBuf,
    name: String,
}

/// A certificate and its key, as files.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// The certificate chain.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl CertificateAuthority {
    /// Creates an authority called `name`, with its files in `dir`.
    pub fn new(dir: &Path, name: &str) -> Self {
        let subject = format!("/CN={name}");
        run_openssl(
            dir,
            &[
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:prime256v1",
                "-nodes",
                "-addext",
                "keyUsage=critical,keyCertSign,cRLSign",
            ],
            &[
                "-keyout",
                &format!("{name}.key"),
                "-out",
                &format!("{name}.pem"),
                "-days",
                "30",
                "-subj",
                &subject,
            ],
        );

        Self { dir: dir.to_owned(), name: name.to_owned() }
    }

    /// The path of the CA certificate.
    pub fn cert_path(&self) -> PathBuf {
        self.dir.join(format!("{}.pem", self.name))
    }

    /// Issues a certificate for `names`, such as `DNS:us.test` and `IP:127.0.0.1`, valid for `days` days. `file` is the
    /// base name of the generated files.
    pub fn issue(&self, file: &str, names: &[&str], days: u32) -> IssuedCertificate {
        let request = format!("{file}.csr");
        run_openssl(
            &self.dir,
            &["req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"],
            &["-keyout", &format!("{file}.key.new"), "-out", &request, "-subj", &format!("/CN={file}")],
        );

        let extensions = format!("{file}.ext");
        let text = format!("subjectAltName={}\nextendedKeyUsage=serverAuth,clientAuth\n", names.join(","));
        std::fs::write(self.dir.join(&extensions), text).expect("a file of a test can be written");
        run_openssl(
            &self.dir,
            &["x509", "-req", "-in", &request, "-CA", &format!("{}.pem", self.name)],
            &[
                "-CAkey",
                &format!("{}.key", self.name),
                "-CAcreateserial",
                "-days",
                &days.to_string(),
                "-extfile",
                &extensions,
                "-out",
                &format!("{file}.pem.new"),
            ],
        );

        // Replace each file atomically, because a running node may read it at any time.
        let cert = self.dir.join(format!("{file}.pem"));
        let key = self.dir.join(format!("{file}.key"));
        for path in [&cert, &key] {
            let new_path = PathBuf::from(format!("{}.new", path.display()));
            std::fs::rename(new_path, path).expect("what openssl wrote is there");
        }
        IssuedCertificate { cert, key }
    }
}

fn run_openssl(dir: &Path, command: &[&str], options: &[&str]) {
    let output = Command::new("openssl")
        .args(command)
        .args(options)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .expect("openssl is installed by tests/run");
    assert!(output.status.success(), "openssl {command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
