//! Tests authentication from claim to permissions: who is admitted, how many checks run, and that no secret leaks.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, advance, sleep};
use topology::model::PasscodeHash;

use super::*;
use crate::users::checker::tests::{Runs, all_at_once};
use crate::users::stored_hash::tests::quick;

/// A user without any permissions.
pub(in crate::users) fn user(login: &str) -> User {
    User {
        login: login.into(),
        passcode: None,
        certificate: None,
        send: Vec::new(),
        prefixes: Vec::new(),
        subscribe: Vec::new(),
        node: None,
    }
}

fn with_passcode(login: &str, passcode: &str) -> User {
    User { passcode: Some(PasscodeHash::Text(quick(passcode))), ..user(login) }
}

fn with_certificate(login: &str, name: &str) -> User {
    User { certificate: Some(name.into()), ..user(login) }
}

fn users(users: &[User]) -> Users {
    Users::new(users, Clock::system()).unwrap()
}

/// Users whose checks are counted.
fn counted(users: &[User]) -> (Users, Arc<Runs>) {
    let runs = Arc::new(Runs::default());
    let check = runs.counted(Duration::from_millis(2));
    (Users::with_check(users, &Clock::system(), check).unwrap(), runs)
}

fn claim<'a>(login: &'a str, passcode: &'a str) -> Claim<'a> {
    Claim {
        login: Some(login.as_bytes()),
        passcode: Some(passcode.as_bytes()),
        certificate_names: &[],
        peer: [192, 0, 2, 1].into(),
    }
}

/// Returns the login of the user who is admitted.
async fn admitted(users: &Users, claim: Claim<'_>) -> Result<Option<String>, Denied> {
    Ok(users.admit(claim).await?.permissions.login().map(str::to_owned))
}

fn name(login: &str) -> Result<Option<String>, Denied> {
    Ok(Some(login.to_owned()))
}

#[tokio::test(start_paused = true)]
async fn without_users_everybody_is_admitted() {
    let nobody = users(&[]);
    assert_eq!(admitted(&nobody, claim("web", "whatever")).await, Ok(None));
    let silent = Claim { login: None, passcode: None, ..claim("", "") };
    assert_eq!(admitted(&nobody, silent).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn login_and_passcode_must_belong_to_the_same_user() {
    let both = users(&[with_passcode("web", "sesame of web"), with_passcode("mail", "sesame of mail")]);
    assert_eq!(admitted(&both, claim("web", "sesame of web")).await, name("web"));
    assert_eq!(admitted(&both, claim("mail", "sesame of mail")).await, name("mail"));
    for (login, passcode) in [
        ("web", "sesame of mail"),
        ("web", ""),
        ("web", "sesame of web "),
        ("WEB", "sesame of web"),
        ("root", "sesame of web"),
    ] {
        assert_eq!(admitted(&both, claim(login, passcode)).await, Err(Denied::Wrong), "{login} {passcode}");
    }
    assert_eq!(admitted(&both, claim("", "sesame of web")).await, Err(Denied::Anonymous));
    let without_passcode = Claim { passcode: None, ..claim("web", "") };
    assert_eq!(admitted(&both, without_passcode).await, Err(Denied::Anonymous));
}

#[tokio::test(start_paused = true)]
async fn a_client_certificate_is_as_good_as_a_passcode() {
    let both =
        User { certificate: Some("both.example.net".into()), ..with_passcode("both", "sesame of both") };
    let all = users(&[
        with_certificate("web", "web.dmz.example.net"),
        both,
        with_passcode("mail", "sesame of mail"),
    ]);
    let check = async |login: Option<&str>, passcode: Option<&str>, names: &[&str], expected| {
        let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
        let shown = Claim {
            login: login.map(str::as_bytes),
            passcode: passcode.map(str::as_bytes),
            certificate_names: &names,
            peer: [192, 0, 2, 1].into(),
        };
        assert_eq!(admitted(&all, shown).await, expected, "{login:?} {names:?}");
    };
    let web = &["other", "web.dmz.example.net"][..];
    check(None, None, web, name("web")).await;
    check(Some(""), None, web, name("web")).await;
    check(Some("web"), None, web, name("web")).await;
    check(Some("web"), Some("wrong"), web, name("web")).await;
    check(Some("both"), None, web, Err(Denied::Anonymous)).await;
    check(Some("both"), Some("wrong"), web, Err(Denied::Wrong)).await;
    check(Some("both"), Some("sesame of both"), web, name("both")).await;
    check(None, None, &["both.example.net"], name("both")).await;
    check(None, None, &["web.dmz.example.net.evil"], Err(Denied::Anonymous)).await;
    check(None, None, &[""], Err(Denied::Anonymous)).await;
    check(Some("web"), Some(""), &[], Err(Denied::Wrong)).await;
    check(Some("mail"), Some("sesame of mail"), &[], name("mail")).await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_login_costs_as_much_as_a_wrong_passcode() {
    let (some, runs) = counted(&[with_certificate("cert", "cert"), with_passcode("web", "sesame of web")]);
    for (number, login) in ["web", "unknown", "cert"].into_iter().enumerate() {
        assert_eq!(some.admit(claim(login, "wrong")).await, Err(Denied::Wrong), "{login}");
        assert_eq!(runs.total(), number + 1, "{login}");
        advance(Duration::from_secs(5)).await;
    }
    // The passcode of the user from whom the dummy hash is derived does not work either.
    assert_eq!(some.admit(claim("unknown", "sesame of web")).await, Err(Denied::Wrong));
    assert_eq!(some.admit(claim("cert", "sesame of web")).await, Err(Denied::Wrong));
    assert_eq!(runs.total(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_correct_passcode_is_checked_once() {
    let (web, runs) = counted(&[with_passcode("web", "sesame of web")]);
    for _ in 0..100 {
        assert_eq!(admitted(&web, claim("web", "sesame of web")).await, name("web"));
    }
    assert_eq!(runs.total(), 1);
}

/// Otherwise a producer with an outdated passcode would lock out other clients at its address.
#[tokio::test(start_paused = true)]
async fn a_wrong_passcode_is_checked_once() {
    let (web, runs) = counted(&[with_passcode("web", "sesame of web")]);
    for login in ["web", "unknown"] {
        let outdated = (0..100).map(async |_| web.admit(claim(login, "outdated")).await);
        assert_eq!(web.admit(claim(login, "outdated")).await, Err(Denied::Wrong));
        assert!(join_all(outdated).await.iter().all(|verdict| *verdict == Err(Denied::Wrong)));
    }
    assert_eq!(runs.total(), 2);
    let before = Instant::now();
    assert_eq!(admitted(&web, claim("web", "sesame of web")).await, name("web"));
    assert!(before.elapsed() < Duration::from_secs(1), "{:?}", before.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_changed_hash_file_takes_effect_and_the_old_passcode_is_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("web.hash");
    std::fs::write(&path, quick("old passcode")).unwrap();
    let web = User { passcode: Some(PasscodeHash::File(path.clone())), ..user("web") };
    let (some, runs) = counted(&[web, with_passcode("mail", "sesame of mail")]);
    assert_eq!(admitted(&some, claim("web", "old passcode")).await, name("web"));
    std::fs::write(&path, quick("new passcode")).unwrap();
    assert_eq!(admitted(&some, claim("web", "old passcode")).await, Err(Denied::Wrong));
    assert_eq!(admitted(&some, claim("web", "new passcode")).await, name("web"));
    assert_eq!(runs.total(), 3);
    // The same passcode under another salt is checked once more.
    std::fs::write(&path, quick("new passcode")).unwrap();
    assert_eq!(admitted(&some, claim("web", "new passcode")).await, name("web"));
    assert_eq!(runs.total(), 4);

    std::fs::remove_file(&path).unwrap();
    assert_eq!(admitted(&some, claim("web", "new passcode")).await, Err(Denied::Wrong));
    assert_eq!(
        admitted(&some, claim("mail", "sesame of mail")).await,
        name("mail"),
        "other users are not affected"
    );
    std::fs::write(&path, quick("new passcode")).unwrap();
    assert_eq!(admitted(&some, claim("web", "new passcode")).await, name("web"));
}

#[tokio::test(start_paused = true)]
async fn without_a_readable_hash_nobody_is_admitted() {
    let path = "/nonexistent/web.hash".into();
    let (web, runs) = counted(&[User { passcode: Some(PasscodeHash::File(path)), ..user("web") }]);
    assert_eq!(web.admit(claim("web", "sesame of web")).await, Err(Denied::Wrong));
    assert_eq!(web.admit(claim("other", "sesame of web")).await, Err(Denied::Wrong));
    assert_eq!(runs.total(), 0);
}

#[tokio::test]
async fn any_number_of_logins_causes_two_checks_at_a_time() {
    let logins: Vec<String> = (0..50).map(|number| format!("user {number}")).collect();
    let all: Vec<User> = logins.iter().map(|login| with_passcode(login, login)).collect();
    let (all, runs) = counted(&all);
    let from = |number: u8, login| Claim { peer: [192, 0, 2, number].into(), ..claim(login, login) };
    let many = join_all(logins.iter().zip(0..).map(|(login, number)| all.admit(from(number, login)))).await;
    assert!(many.iter().all(Result::is_ok));
    assert_eq!((runs.most(), runs.total()), (2, 50));
    // All passcodes are cached now.
    let again = join_all((0..50).map(|number| all.admit(from(number, &logins[0])))).await;
    assert!(again.iter().all(Result::is_ok));
    assert_eq!((runs.most(), runs.total()), (2, 50));
}

#[tokio::test]
async fn fifty_equal_logins_at_once_cause_one_check() {
    let (web, runs) = counted(&[with_passcode("web", "sesame of web")]);
    let attempts = (0..50).map(|_| web.admit(claim("web", "sesame of web")));
    let many = all_at_once(&web.0.as_ref().unwrap().checker, attempts).await;
    assert!(many.iter().all(Result::is_ok));
    assert_eq!(runs.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_logins_wait_longer_each_time_and_others_do_not_wait() {
    let guesses: Vec<String> = (0..9).map(|number| format!("guess {number}")).collect();
    let (some, runs) =
        counted(&[with_passcode("web", "sesame of web"), with_passcode("mail", "sesame of mail")]);
    assert!(some.admit(claim("mail", "sesame of mail")).await.is_ok());
    let timed = async |claim| {
        let before = Instant::now();
        let verdict = admitted(&some, claim).await;
        (verdict, before.elapsed().as_millis())
    };
    // Virtual time does not advance while a check runs.
    for (guess, expected_ms) in guesses.iter().zip([0, 100, 200, 400, 800, 1600, 3200, 5000, 5000]) {
        assert_eq!(timed(claim("web", guess)).await, (Err(Denied::Wrong), expected_ms));
    }
    assert_eq!(
        timed(claim("mail", "sesame of mail")).await,
        (name("mail"), 0),
        "a remembered passcode does not wait"
    );
    let elsewhere = Claim { peer: [192, 0, 2, 2].into(), ..claim("web", "sesame of web") };
    assert_eq!(timed(elsewhere).await, (name("web"), 0));
    assert_eq!(
        timed(claim("web", "sesame of web")).await,
        (name("web"), 0),
        "the passcode was correct from another address"
    );
    assert_eq!(
        timed(claim("web", "wrong")).await,
        (Err(Denied::Wrong), 5000),
        "a remembered login does not end the penalty"
    );
    assert_eq!(runs.total(), 12);
}

#[tokio::test(start_paused = true)]
async fn failed_logins_do_not_lock_out_producers_at_the_same_address() {
    let (web, _) = counted(&[with_passcode("web", "sesame of web")]);
    assert!(web.admit(claim("web", "sesame of web")).await.is_ok());
    let fails_on_purpose = async |number: usize| {
        let guess = format!("guess {number}");
        while web.admit(claim("web", &guess)).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let logs_in = async {
        for second in 0..600 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(admitted(&web, claim("web", "sesame of web")).await, name("web"), "{second}");
        }
    };
    tokio::select! {
        _ = join_all((0..50).map(fails_on_purpose)) => panic!("a guess was right"),
        () = logs_in => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_tries_many_logins_is_delayed_too() {
    let (web, _) = counted(&[with_passcode("web", "sesame of web")]);
    let before = Instant::now();
    for number in 0..20 {
        assert_eq!(web.admit(claim(&format!("user {number}"), "wrong")).await, Err(Denied::Wrong));
    }
    let took = before.elapsed();
    assert!(took >= Duration::from_secs(8) && took <= Duration::from_secs(10), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn guesses_at_the_same_time_are_rejected_unchecked() {
    let (web, runs) = counted(&[with_passcode("web", "sesame of web")]);
    let guess = |number: usize| format!("guess {number}");
    let guesses: Vec<String> = (0..1000).map(guess).collect();
    let attempts = guesses.iter().map(|guess| web.admit(claim("web", guess)));
    let verdicts = all_at_once(&web.0.as_ref().unwrap().checker, attempts).await;
    let wrong = verdicts.iter().filter(|verdict| **verdict == Err(Denied::Wrong)).count();
    let busy = verdicts.iter().filter(|verdict| **verdict == Err(Denied::Busy)).count();
    assert_eq!((wrong, busy), (128, 872), "the network had no penalty at first");
    let verdicts = join_all(guesses.iter().map(|guess| web.admit(claim("web", guess)))).await;
    let refused = verdicts.iter().filter(|verdict| matches!(verdict, Err(Denied::TooOften { .. }))).count();
    assert_eq!(refused, 871, "one attempt is allowed after 5 s, and 128 are known to be wrong");
    assert_eq!(runs.total(), 129);
}

#[tokio::test(start_paused = true)]
async fn no_secret_is_shown() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mail.hash");
    let (web_hash, mail_hash) = (quick("sesame of web"), quick("sesame of mail"));
    std::fs::write(&path, &mail_hash).unwrap();
    let web = User { passcode: Some(PasscodeHash::Text(web_hash.clone())), ..user("web") };
    let mail = User { passcode: Some(PasscodeHash::File(path)), ..user("mail") };
    let both = users(&[web, mail]);
    let mut shown = String::new();
    for (login, passcode) in [("web", "sesame of web"), ("mail", "sesame of mail"), ("web", "a guess")] {
        let credentials = Credentials { login: Some(login.into()), passcode: Some(passcode.into()) };
        let claim = credentials.claim(&[], [192, 0, 2, 1].into());
        shown += &format!("{credentials:?}");
        let verdict = both.admit(claim).await;
        shown += &format!("{verdict:?} {both:?}");
        if let Err(denied) = verdict {
            shown += &denied.to_string();
        }
    }
    let end = |hash: &str| hash.rsplit('$').next().unwrap().to_owned();
    let broken = format!("{}!", web_hash);
    let refused = User { passcode: Some(PasscodeHash::Text(broken)), ..user("web") };
    let error = Users::new(&[refused], Clock::system()).unwrap_err();
    shown += &format!("{error:?} {error}");
    assert!(shown.contains("the passcode_hash of user \"web\" is not a complete argon2id hash"), "{shown}");
    for secret in ["sesame", "guess", &end(&web_hash), &end(&mail_hash)] {
        assert!(!shown.contains(secret), "{secret} in {shown}");
    }
}

/// Otherwise a brute-force attack could lock out producers at the same address.
#[tokio::test(start_paused = true)]
async fn a_reload_forgets_neither_correct_passcodes_nor_failed_logins() {
    let web = with_passcode("web", "sesame");
    let (before, runs) = counted(std::slice::from_ref(&web));
    assert_eq!(admitted(&before, claim("web", "sesame")).await, name("web"));
    assert_eq!(admitted(&before, claim("web", "guess")).await, Err(Denied::Wrong));
    let after = before.reload(&[user("new"), web], &Clock::system()).unwrap();
    assert_eq!(admitted(&after, claim("web", "sesame")).await, name("web"));
    assert_eq!(admitted(&after, claim("web", "guess")).await, Err(Denied::Wrong));
    assert_eq!(runs.total(), 2);
    let changed = after.reload(&[with_passcode("web", "another")], &Clock::system()).unwrap();
    assert_eq!(admitted(&changed, claim("web", "sesame")).await, Err(Denied::Wrong));
}
