//! Loads or generates the passcode of each account. An existing passcode is never replaced.

use std::collections::{BTreeMap, BTreeSet};

use access::users::{hash_passcode, is_hash_of_passcode};
use anyhow::{Context, Result, bail, ensure};
use forwarder::connect::passcode::trim_invisible;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use topology::model::{Mesh, PasscodeHashSetting};

use super::needs::Account;
use super::output::{OutputDir, SECRETS_DIR};
use super::report::Report;

pub(super) const DEPLOYMENT_ID_FILE: &str = "secrets/deployment-id";

const RANDOM_BYTES: usize = 16;
const MAX_PASSCODE_BYTES: usize = 1024;
/// The characters of a login that are escaped in a file name. Unlike a node name, a login can contain any character.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// The passcodes of a mesh.
#[derive(Default)]
pub(super) struct Passcodes<'m> {
    pub(super) plain: BTreeMap<Account<'m>, String>,
    /// The hashes for the users that have a `passcode_hash_file`.
    pub(super) hashes: BTreeMap<Account<'m>, String>,
}

impl<'m> Passcodes<'m> {
    /// Provides one passcode for each group of accounts.
    pub(super) fn provide(
        mesh: &'m Mesh,
        groups: &[BTreeSet<Account<'m>>],
        dir: &OutputDir,
        report: &mut Report,
    ) -> Result<Self> {
        let mut passcodes = Self::default();
        for accounts in groups {
            let passcode = match load_shared(accounts, dir)? {
                Some(passcode) => passcode,
                None => generate()?,
            };

            passcodes.warn_if_reused(accounts, &passcode, dir, report);

            let mut hashed_accounts = Vec::new();
            for &account in accounts {
                match account.user(mesh).and_then(|user| user.passcode.as_ref()) {
                    Some(PasscodeHashSetting::Text(hash)) => ensure!(
                        is_hash_of_passcode(hash, &passcode),
                        "the passcode that matches agents.{}.users.{}.passcode_hash is unknown; write it to {}, or \
                         use `passcode_hash_file` to have one generated",
                        account.server,
                        account.login,
                        dir.display(&passcode_file(account, dir))
                    ),
                    Some(PasscodeHashSetting::File(_)) => hashed_accounts.push(account),
                    None => {}
                }
            }

            for &account in accounts {
                let file = passcode_file(account, dir);
                if !dir.contains(&file) {
                    dir.write(&file, format!("{passcode}\n").as_bytes())?;
                    report.new_passcodes += 1;
                }
                passcodes.plain.insert(account, passcode.clone());
            }
            passcodes.provide_hash(&hashed_accounts, &passcode, dir)?;
        }
        Ok(passcodes)
    }

    /// Warns if another login has `passcode`. Logins keep a shared passcode after the topology separates them.
    fn warn_if_reused(
        &self,
        accounts: &BTreeSet<Account<'m>>,
        passcode: &str,
        dir: &OutputDir,
        report: &mut Report,
    ) {
        let Some(&account) = accounts.first() else { return };
        for (&other, other_passcode) in &self.plain {
            if other_passcode == passcode && other.login != account.login {
                report.warn(format!(
                    "{} and {} contain the same passcode; delete them to give each login its own",
                    dir.display(&passcode_file(other, dir)),
                    dir.display(&passcode_file(account, dir))
                ));
                return;
            }
        }
    }

    /// Provides one hash for `accounts`. It is stored, because a new salt would change their bundles.
    fn provide_hash(&mut self, accounts: &[Account<'m>], passcode: &str, dir: &OutputDir) -> Result<()> {
        if accounts.is_empty() {
            return Ok(());
        }

        let mut stored_hashes = Vec::new();
        for &account in accounts {
            stored_hashes.push(read_first_line(&hash_file(account), dir)?);
        }
        let hash = match stored_hashes
            .iter()
            .flatten()
            .find(|hash| is_hash_of_passcode(hash, passcode))
        {
            Some(hash) => hash.clone(),
            None => hash_passcode(passcode.as_bytes())?,
        };

        for (&account, stored_hash) in accounts.iter().zip(stored_hashes) {
            if stored_hash.as_ref() != Some(&hash) {
                dir.write(&hash_file(account), format!("{hash}\n").as_bytes())?;
            }
            self.hashes.insert(account, hash.clone());
        }
        Ok(())
    }
}

/// The file that contains the passcode of `account`, or that will contain it.
pub(super) fn passcode_file(account: Account<'_>, dir: &OutputDir) -> String {
    let mut files = passcode_file_spellings(account);
    let index = files.iter().position(|file| dir.contains(file)).unwrap_or(0);
    files.swap_remove(index)
}

/// The escaped name that is generated, and the name with the login as it is, which an operator would choose.
pub(super) fn passcode_file_spellings(account: Account<'_>) -> Vec<String> {
    let mut files = vec![account_file(account, "passcode")];
    if !account.login.contains('/') {
        files.push(format!("{SECRETS_DIR}/passcodes/{}/{}.passcode", account.server, account.login));
    }
    files.dedup();
    files
}

pub(super) fn hash_file(account: Account<'_>) -> String {
    account_file(account, "hash")
}

fn account_file(account: Account<'_>, extension: &str) -> String {
    let login = utf8_percent_encode(account.login, ESCAPED);
    format!("{SECRETS_DIR}/passcodes/{}/{login}.{extension}", account.server)
}

/// Loads the passcode that `accounts` share, if any of them has one.
fn load_shared(accounts: &BTreeSet<Account<'_>>, dir: &OutputDir) -> Result<Option<String>> {
    let mut files_by_passcode = BTreeMap::new();
    for file in accounts.iter().flat_map(|&account| passcode_file_spellings(account)) {
        if let Some(passcode) = read_first_line(&file, dir)? {
            files_by_passcode.insert(passcode, dir.display(&file));
        }
    }

    if files_by_passcode.len() > 1 {
        let mut files: Vec<_> = files_by_passcode.into_values().collect();
        files.sort();
        bail!(
            "{} differ, but the topology uses them as one passcode; delete all but one of the files, or give each login \
             its own `passcode_file`",
            files.join(" and ")
        );
    }
    Ok(files_by_passcode.into_keys().next())
}

fn read_first_line(file: &str, dir: &OutputDir) -> Result<Option<String>> {
    let Some(content) = dir.read(file)? else {
        return Ok(None);
    };

    let text = topology::text::decode(&content).unwrap_or_default();
    let line = trim_invisible(text.lines().next().unwrap_or_default());
    ensure!(
        !line.is_empty() && line.len() <= MAX_PASSCODE_BYTES && !line.contains(char::is_control),
        "the first line of {} must be 1 to {MAX_PASSCODE_BYTES} bytes of UTF-8 without control characters; correct \
         the file, or delete it to have it generated",
        dir.display(file)
    );
    Ok(Some(line.to_owned()))
}

/// Returns the ID that distinguishes these credentials from others that were generated for the same topology.
pub(super) fn provide_deployment_id(dir: &OutputDir) -> Result<String> {
    let Some(id) = read_first_line(DEPLOYMENT_ID_FILE, dir)? else {
        let id = generate()?;
        dir.write(DEPLOYMENT_ID_FILE, format!("{id}\n").as_bytes())?;
        return Ok(id);
    };

    ensure!(
        id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        "{} is not a hexadecimal number; restore it from a backup",
        dir.display(DEPLOYMENT_ID_FILE)
    );
    Ok(id)
}

fn generate() -> Result<String> {
    let mut bytes = [0; RANDOM_BYTES];
    getrandom::fill(&mut bytes).context("cannot generate a passcode")?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}
