//! Tests authentication from login attempt to permissions: who is admitted, how many checks run, and that no secret
//! leaks.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, advance, sleep};
use topology::model::PasscodeHashSetting;

use super::*;
use crate::users::checker::tests::{PasscodeCheckCounter, run_simultaneously};
use crate::users::quick_hash;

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

fn user_with_passcode(login: &str, passcode: &str) -> User {
    User {
        passcode: Some(PasscodeHashSetting::Text(quick_hash(passcode))),
        ..user(login)
    }
}

fn user_with_certificate(login: &str, name: &str) -> User {
    User { certificate: Some(name.into()), ..user(login) }
}

fn load_users(users: &[User]) -> UserDirectory {
    UserDirectory::new(users, Clock::system()).unwrap()
}

/// Users whose checks are counted.
fn users_with_check_counter(users: &[User]) -> (UserDirectory, Arc<PasscodeCheckCounter>) {
    let checks = Arc::new(PasscodeCheckCounter::default());
    let check = checks.counting_verifier(Duration::from_millis(2));
    (UserDirectory::with_verifier(users, &Clock::system(), check).unwrap(), checks)
}

fn login_attempt<'a>(login: &'a str, passcode: &'a str) -> LoginAttempt<'a> {
    LoginAttempt {
        login: Some(login.as_bytes()),
        passcode: Some(passcode.as_bytes()),
        certificate_names: &[],
        peer: [192, 0, 2, 1].into(),
    }
}

/// Returns the login of the user who is admitted.
async fn log_in(
    users: &UserDirectory,
    claim: LoginAttempt<'_>,
) -> Result<Option<String>, AuthenticationError> {
    Ok(users
        .authenticate(claim)
        .await?
        .permissions
        .login()
        .map(str::to_owned))
}

fn logged_in_as(login: &str) -> Result<Option<String>, AuthenticationError> {
    Ok(Some(login.to_owned()))
}

#[tokio::test(start_paused = true)]
async fn without_users_everybody_is_admitted() {
    let users = load_users(&[]);
    assert_eq!(log_in(&users, login_attempt("web", "whatever")).await, Ok(None));
    let anonymous_claim = LoginAttempt { login: None, passcode: None, ..login_attempt("", "") };
    assert_eq!(log_in(&users, anonymous_claim).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn login_and_passcode_must_belong_to_the_same_user() {
    let both = load_users(&[
        user_with_passcode("web", "sesame of web"),
        user_with_passcode("mail", "sesame of mail"),
    ]);
    assert_eq!(log_in(&both, login_attempt("web", "sesame of web")).await, logged_in_as("web"));
    assert_eq!(log_in(&both, login_attempt("mail", "sesame of mail")).await, logged_in_as("mail"));

    for (login, passcode) in [
        ("web", "sesame of mail"),
        ("web", ""),
        ("web", "sesame of web "),
        ("WEB", "sesame of web"),
        ("root", "sesame of web"),
    ] {
        assert_eq!(
            log_in(&both, login_attempt(login, passcode)).await,
            Err(AuthenticationError::InvalidCredentials),
            "{login} {passcode}"
        );
    }

    assert_eq!(
        log_in(&both, login_attempt("", "sesame of web")).await,
        Err(AuthenticationError::MissingCredentials)
    );
    let without_passcode = LoginAttempt { passcode: None, ..login_attempt("web", "") };
    assert_eq!(log_in(&both, without_passcode).await, Err(AuthenticationError::MissingCredentials));
}

#[tokio::test(start_paused = true)]
async fn a_client_certificate_is_as_good_as_a_passcode() {
    let both = User {
        certificate: Some("both.example.net".into()),
        ..user_with_passcode("both", "sesame of both")
    };
    let users = load_users(&[
        user_with_certificate("web", "web.dmz.example.net"),
        both,
        user_with_passcode("mail", "sesame of mail"),
    ]);
    let check = async |login: Option<&str>, passcode: Option<&str>, names: &[&str], expected| {
        let names: Vec<String> = names.iter().map(|&name| name.into()).collect();
        let claim = LoginAttempt {
            login: login.map(str::as_bytes),
            passcode: passcode.map(str::as_bytes),
            certificate_names: &names,
            peer: [192, 0, 2, 1].into(),
        };
        assert_eq!(log_in(&users, claim).await, expected, "{login:?} {names:?}");
    };

    let web = &["other", "web.dmz.example.net"][..];
    check(None, None, web, logged_in_as("web")).await;
    check(Some(""), None, web, logged_in_as("web")).await;
    check(Some("web"), None, web, logged_in_as("web")).await;
    check(Some("web"), Some("wrong"), web, logged_in_as("web")).await;
    check(Some("both"), None, web, Err(AuthenticationError::MissingCredentials)).await;
    check(Some("both"), Some("wrong"), web, Err(AuthenticationError::InvalidCredentials)).await;
    check(Some("both"), Some("sesame of both"), web, logged_in_as("both")).await;
    check(None, None, &["both.example.net"], logged_in_as("both")).await;
    check(None, None, &["web.dmz.example.net.evil"], Err(AuthenticationError::MissingCredentials)).await;
    check(None, None, &[""], Err(AuthenticationError::MissingCredentials)).await;
    check(Some("web"), Some(""), &[], Err(AuthenticationError::InvalidCredentials)).await;
    check(Some("mail"), Some("sesame of mail"), &[], logged_in_as("mail")).await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_login_costs_as_much_as_a_wrong_passcode() {
    let (users, checks) = users_with_check_counter(&[
        user_with_certificate("cert", "cert"),
        user_with_passcode("web", "sesame of web"),
    ]);

    for (number, login) in ["web", "unknown", "cert"].into_iter().enumerate() {
        assert_eq!(
            users.authenticate(login_attempt(login, "wrong")).await,
            Err(AuthenticationError::InvalidCredentials),
            "{login}"
        );
        assert_eq!(checks.total(), number + 1, "{login}");
        advance(Duration::from_secs(5)).await;
    }

    // The passcode of the user from whom the dummy hash is derived does not work either.
    assert_eq!(
        users.authenticate(login_attempt("unknown", "sesame of web")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(
        users.authenticate(login_attempt("cert", "sesame of web")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(checks.total(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_correct_passcode_is_checked_once() {
    let (web, checks) = users_with_check_counter(&[user_with_passcode("web", "sesame of web")]);
    for _ in 0..100 {
        assert_eq!(log_in(&web, login_attempt("web", "sesame of web")).await, logged_in_as("web"));
    }
    assert_eq!(checks.total(), 1);
}

/// Otherwise a producer with an outdated passcode would lock out other clients at its address.
#[tokio::test(start_paused = true)]
async fn a_wrong_passcode_is_checked_once() {
    let (web, checks) = users_with_check_counter(&[user_with_passcode("web", "sesame of web")]);

    for login in ["web", "unknown"] {
        let outdated_attempts =
            (0..100).map(async |_| web.authenticate(login_attempt(login, "outdated")).await);
        assert_eq!(
            web.authenticate(login_attempt(login, "outdated")).await,
            Err(AuthenticationError::InvalidCredentials)
        );
        assert!(
            join_all(outdated_attempts)
                .await
                .iter()
                .all(|outcome| *outcome == Err(AuthenticationError::InvalidCredentials))
        );
    }
    assert_eq!(checks.total(), 2);

    let start = Instant::now();
    assert_eq!(log_in(&web, login_attempt("web", "sesame of web")).await, logged_in_as("web"));
    assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_changed_hash_file_takes_effect_and_the_old_passcode_is_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("web.hash");
    std::fs::write(&path, quick_hash("old passcode")).unwrap();
    let web = User {
        passcode: Some(PasscodeHashSetting::File(path.clone())),
        ..user("web")
    };
    let (users, checks) = users_with_check_counter(&[web, user_with_passcode("mail", "sesame of mail")]);
    assert_eq!(log_in(&users, login_attempt("web", "old passcode")).await, logged_in_as("web"));

    std::fs::write(&path, quick_hash("new passcode")).unwrap();
    assert_eq!(
        log_in(&users, login_attempt("web", "old passcode")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(log_in(&users, login_attempt("web", "new passcode")).await, logged_in_as("web"));
    assert_eq!(checks.total(), 3);

    // The same passcode under another salt is checked once more.
    std::fs::write(&path, quick_hash("new passcode")).unwrap();
    assert_eq!(log_in(&users, login_attempt("web", "new passcode")).await, logged_in_as("web"));
    assert_eq!(checks.total(), 4);

    std::fs::remove_file(&path).unwrap();
    assert_eq!(
        log_in(&users, login_attempt("web", "new passcode")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(
        log_in(&users, login_attempt("mail", "sesame of mail")).await,
        logged_in_as("mail"),
        "other users are not affected"
    );

    std::fs::write(&path, quick_hash("new passcode")).unwrap();
    assert_eq!(log_in(&users, login_attempt("web", "new passcode")).await, logged_in_as("web"));
}

#[tokio::test(start_paused = true)]
async fn without_a_readable_hash_nobody_is_admitted() {
    let path = "/nonexistent/web.hash".into();
    let (web, checks) = users_with_check_counter(&[User {
        passcode: Some(PasscodeHashSetting::File(path)),
        ..user("web")
    }]);
    assert_eq!(
        web.authenticate(login_attempt("web", "sesame of web")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(
        web.authenticate(login_attempt("other", "sesame of web")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(checks.total(), 0);
}

#[tokio::test]
async fn any_number_of_logins_causes_two_checks_at_a_time() {
    let logins: Vec<String> = (0..50).map(|number| format!("user {number}")).collect();
    let all: Vec<User> = logins.iter().map(|login| user_with_passcode(login, login)).collect();
    let (all, checks) = users_with_check_counter(&all);
    let claim_from = |number: u8, login| LoginAttempt {
        peer: [192, 0, 2, number].into(),
        ..login_attempt(login, login)
    };

    let outcomes = join_all(
        logins
            .iter()
            .zip(0..)
            .map(|(login, number)| all.authenticate(claim_from(number, login))),
    )
    .await;
    assert!(outcomes.iter().all(Result::is_ok));
    assert_eq!((checks.max_concurrent(), checks.total()), (2, 50));

    // All passcodes are cached now.
    let cached_outcomes =
        join_all((0..50).map(|number| all.authenticate(claim_from(number, &logins[0])))).await;
    assert!(cached_outcomes.iter().all(Result::is_ok));
    assert_eq!((checks.max_concurrent(), checks.total()), (2, 50));
}

#[tokio::test]
async fn fifty_equal_logins_at_once_cause_one_check() {
    let (users, checks) = users_with_check_counter(&[user_with_passcode("web", "sesame of web")]);

    let attempts = (0..50).map(|_| users.authenticate(login_attempt("web", "sesame of web")));
    let outcomes = run_simultaneously(&users.0.as_ref().unwrap().checker, attempts).await;
    assert!(outcomes.iter().all(Result::is_ok));
    assert_eq!(checks.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_logins_wait_longer_each_time_and_others_do_not_wait() {
    let guesses: Vec<String> = (0..9).map(|number| format!("guess {number}")).collect();
    let (users, checks) = users_with_check_counter(&[
        user_with_passcode("web", "sesame of web"),
        user_with_passcode("mail", "sesame of mail"),
    ]);
    assert!(
        users
            .authenticate(login_attempt("mail", "sesame of mail"))
            .await
            .is_ok()
    );
    let timed_login = async |claim| {
        let start = Instant::now();
        let outcome = log_in(&users, claim).await;
        (outcome, start.elapsed().as_millis())
    };

    // Virtual time does not advance while a check runs.
    for (guess, expected_ms) in guesses.iter().zip([0, 100, 200, 400, 800, 1600, 3200, 5000, 5000]) {
        assert_eq!(
            timed_login(login_attempt("web", guess)).await,
            (Err(AuthenticationError::InvalidCredentials), expected_ms)
        );
    }

    assert_eq!(
        timed_login(login_attempt("mail", "sesame of mail")).await,
        (logged_in_as("mail"), 0),
        "a remembered passcode does not wait"
    );

    let other_address_claim = LoginAttempt {
        peer: [192, 0, 2, 2].into(),
        ..login_attempt("web", "sesame of web")
    };
    assert_eq!(timed_login(other_address_claim).await, (logged_in_as("web"), 0));
    assert_eq!(
        timed_login(login_attempt("web", "sesame of web")).await,
        (logged_in_as("web"), 0),
        "the passcode was correct from another address"
    );
    assert_eq!(
        timed_login(login_attempt("web", "wrong")).await,
        (Err(AuthenticationError::InvalidCredentials), 5000),
        "a remembered login does not end the penalty"
    );
    assert_eq!(checks.total(), 12);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; tests/run includes it"]
async fn failed_logins_do_not_lock_out_producers_at_the_same_address() {
    let (users, _) = users_with_check_counter(&[user_with_passcode("web", "sesame of web")]);
    assert!(
        users
            .authenticate(login_attempt("web", "sesame of web"))
            .await
            .is_ok()
    );

    let keep_guessing = async |number: usize| {
        let guess = format!("guess {number}");
        while users.authenticate(login_attempt("web", &guess)).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    let producer = async {
        for second in 0..600 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(
                log_in(&users, login_attempt("web", "sesame of web")).await,
                logged_in_as("web"),
                "{second}"
            );
        }
    };

    tokio::select! {
        _ = join_all((0..50).map(keep_guessing)) => panic!("a guess was right"),
        () = producer => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_tries_many_logins_is_delayed_too() {
    let (users, _) = users_with_check_counter(&[user_with_passcode("web", "sesame of web")]);

    let start = Instant::now();
    for number in 0..20 {
        assert_eq!(
            users
                .authenticate(login_attempt(&format!("user {number}"), "wrong"))
                .await,
            Err(AuthenticationError::InvalidCredentials)
        );
    }

    let elapsed = start.elapsed();
    assert!(elapsed >= Duration::from_secs(8) && elapsed <= Duration::from_secs(10), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn guesses_at_the_same_time_are_rejected_unchecked() {
    let (users, checks) = users_with_check_counter(&[user_with_passcode("web", "sesame of web")]);
    let guess = |number: usize| format!("guess {number}");
    let guesses: Vec<String> = (0..1000).map(guess).collect();

    let attempts = guesses
        .iter()
        .map(|guess| users.authenticate(login_attempt("web", guess)));
    let outcomes = run_simultaneously(&users.0.as_ref().unwrap().checker, attempts).await;
    let wrong = outcomes
        .iter()
        .filter(|outcome| **outcome == Err(AuthenticationError::InvalidCredentials))
        .count();
    let busy = outcomes
        .iter()
        .filter(|outcome| **outcome == Err(AuthenticationError::Busy))
        .count();
    assert_eq!((wrong, busy), (128, 872), "the network had no penalty at first");

    let outcomes = join_all(
        guesses
            .iter()
            .map(|guess| users.authenticate(login_attempt("web", guess))),
    )
    .await;
    let throttled_count = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Err(AuthenticationError::TooManyFailures { .. })))
        .count();
    assert_eq!(throttled_count, 871, "one attempt is allowed after 5 s, and 128 are known to be wrong");
    assert_eq!(checks.total(), 129);
}

#[tokio::test(start_paused = true)]
async fn no_secret_is_shown() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mail.hash");
    let web_hash = quick_hash("sesame of web");
    let mail_hash = quick_hash("sesame of mail");
    std::fs::write(&path, &mail_hash).unwrap();
    let web = User {
        passcode: Some(PasscodeHashSetting::Text(web_hash.clone())),
        ..user("web")
    };
    let mail = User {
        passcode: Some(PasscodeHashSetting::File(path)),
        ..user("mail")
    };
    let users = load_users(&[web, mail]);

    let mut output = String::new();
    for (login, passcode) in [("web", "sesame of web"), ("mail", "sesame of mail"), ("web", "a guess")] {
        let credentials = PresentedCredentials { login: Some(login.into()), passcode: Some(passcode.into()) };
        let claim = credentials.as_login_attempt(&[], [192, 0, 2, 1].into());
        output += &format!("{credentials:?}");
        let outcome = users.authenticate(claim).await;
        output += &format!("{outcome:?} {users:?}");
        if let Err(error) = outcome {
            output += &error.to_string();
        }
    }

    let digest = |hash: &str| hash.rsplit('$').next().unwrap().to_owned();
    let malformed_hash = format!("{}!", web_hash);
    let invalid_user = User {
        passcode: Some(PasscodeHashSetting::Text(malformed_hash)),
        ..user("web")
    };
    let error = UserDirectory::new(&[invalid_user], Clock::system()).unwrap_err();
    output += &format!("{error:?} {error}");

    assert!(output.contains("the passcode_hash of user \"web\" is not a complete argon2id hash"), "{output}");
    for secret in ["sesame", "guess", &digest(&web_hash), &digest(&mail_hash)] {
        assert!(!output.contains(secret), "{secret} in {output}");
    }
}

/// Otherwise a brute-force attack could lock out producers at the same address.
#[tokio::test(start_paused = true)]
async fn a_reload_forgets_neither_correct_passcodes_nor_failed_logins() {
    let web = user_with_passcode("web", "sesame");
    let (old_users, checks) = users_with_check_counter(std::slice::from_ref(&web));
    assert_eq!(log_in(&old_users, login_attempt("web", "sesame")).await, logged_in_as("web"));
    assert_eq!(
        log_in(&old_users, login_attempt("web", "guess")).await,
        Err(AuthenticationError::InvalidCredentials)
    );

    let reloaded_users = old_users.reload(&[user("new"), web], &Clock::system()).unwrap();
    assert_eq!(log_in(&reloaded_users, login_attempt("web", "sesame")).await, logged_in_as("web"));
    assert_eq!(
        log_in(&reloaded_users, login_attempt("web", "guess")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
    assert_eq!(checks.total(), 2);

    let changed_users = reloaded_users
        .reload(&[user_with_passcode("web", "another")], &Clock::system())
        .unwrap();
    assert_eq!(
        log_in(&changed_users, login_attempt("web", "sesame")).await,
        Err(AuthenticationError::InvalidCredentials)
    );
}
