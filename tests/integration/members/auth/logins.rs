//! What a login costs, and how long a hold over HTTP can use its token.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt;
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::super::sessions::Stream;
use super::*;
use holdfast_fairness::fair::{Permit, Resource, Units};
use holdfast_node::LoginFailure;

const PASSWORD: &str = "u's password";

/// No password is checked until the result is dropped.
fn occupy_password_threads(node: &Node) -> Vec<Permit> {
    let flow = node.replica.scheduler().flow("");
    std::iter::from_fn(|| flow.try_take(Resource::Passwords, Units(1), false)).collect()
}

/// Begins a login of `u` as a client, and hangs up when its check has begun.
async fn abandon_login(member: &Running, password: &str) {
    let (channel, before) = (member.connect().await, member.node().logins.password_checks());
    let has_begun = async {
        while member.node().logins.password_checks() == before {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        answer = token(&channel, "u", password) => panic!("it was answered: {answer:?}"),
        () = within("the check begins", has_begun) => {}
    }
}

fn basic(password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("u:{password}")))
}

/// The handle in the answer, as the body of the next request, or the word for the error.
async fn post(member: &Running, verb: &str, login: &str, body: &Value) -> Result<Value, String> {
    let headers = format!("Content-Type: application/json\r\nAuthorization: {login}\r\n");
    let call = gateway::begin(member, &format!("/v1/locks/{verb}"), &headers, body).await;
    let answer = call.rest().await;
    match answer["error"].as_str() {
        Some(error) => Err(error.to_owned()),
        None => Ok(json!({"handle": answer["handle"]})),
    }
}

#[tokio::test]
async fn all_entrances_share_one_check_that_outlives_its_caller() {
    let cluster = cluster(1, &FLAGS).await;
    let (member, node) = (&cluster[0], cluster[0].node());
    let channel = member.connect().await;
    guard(&channel).await;
    change_password(node).await;
    let before = node.logins.password_checks();
    let threads = occupy_password_threads(node);
    abandon_login(member, "new").await;
    let mut second = node.logins.caller_by_password(None, None, "u", "new").boxed();
    assert!((&mut second).now_or_never().is_none());
    drop(threads);
    assert_eq!(second.await.unwrap().user(), Some("u"));

    try_join_all((0..200).map(|_| token(&channel, "u", "new"))).await.unwrap();
    post(member, "acquire", &basic("new"), &json!({"name": "rw"})).await.unwrap();
    let login = json!({"name": "u", "password": "new"});
    let answer = gateway::begin(member, "/v3/auth/authenticate", "", &login).await.rest().await;
    assert!(answer["token"].is_string(), "{answer}");
    let headers = format!("Content-Type: application/json\r\nAuthorization: {}\r\n", basic("new"));
    let key = json!({"key": STANDARD.encode("rw")});
    let answer = gateway::begin(member, "/v3/kv/put", &headers, &key).await.rest().await;
    assert!(answer["header"].is_object(), "{answer}");
    assert_eq!(node.logins.password_checks(), before + 1);
}

#[tokio::test]
async fn abandoned_misses_delay_their_source_but_no_other_and_no_holder() {
    let cluster = cluster(1, &FLAGS).await;
    let (member, node) = (&cluster[0], cluster[0].node());
    let channel = member.connect().await;
    guard(&channel).await;
    let hold = post(member, "acquire", &basic(PASSWORD), &json!({"name": "rw"})).await.unwrap();
    let threads = occupy_password_threads(node);
    for wrong in ["a", "b", "c", "d"] {
        abandon_login(member, wrong).await;
    }
    token(&channel, "root", "root's password").await.unwrap();
    for verb in ["renew", "release"] {
        post(member, verb, &basic(PASSWORD), &hold).await.unwrap();
    }
    let from = |address: &str| {
        let invented_hold = Some(holdfast_base::types::LeaseId(1));
        node.logins.caller_by_password(address.parse().ok(), invented_hold, "u", PASSWORD).boxed()
    };
    from("127.0.0.2:1").await.unwrap();
    let mut throttled = from("127.0.0.1:1");
    assert!((&mut throttled).now_or_never().is_none());
    drop(threads);
    throttled.await.unwrap();
}

#[tokio::test]
async fn a_changed_password_is_refused_although_it_is_cached_or_being_checked() {
    let cluster = cluster(1, &FLAGS).await;
    let (member, node) = (&cluster[0], cluster[0].node());
    guard(&member.connect().await).await;
    let former = node.logins.auth().user("u").unwrap().password_hash.clone().unwrap();
    change_password(node).await;
    assert_eq!(node.logins.log_in(None, "u", PASSWORD).await, Err(LoginFailure::Wrong));

    let threads = occupy_password_threads(node);
    abandon_login(member, "new").await;
    let begin = || node.logins.caller_by_password(None, None, "u", "new").boxed();
    let mut before = begin();
    assert!((&mut before).now_or_never().is_none());
    apply(node, AuthChange::UserChangePassword { name: "u".into(), password_hash: former }).await;
    let (after, ()) = tokio::join!(biased; begin(), async { drop(threads) });
    assert_eq!(after.unwrap_err(), LoginFailure::Wrong);
    assert_eq!(before.await.unwrap_err(), LoginFailure::Wrong);
}

#[tokio::test]
async fn a_voucher_stands_for_one_user_and_ends_with_its_password() {
    let cluster = cluster(1, &FLAGS).await;
    let (member, node) = (&cluster[0], cluster[0].node());
    guard(&member.connect().await).await;
    let user = |token: &str| {
        let credentials = holdfast_node::Credentials { token: Some(token), certified: None };
        node.logins.caller_now(credentials).ok().and_then(|caller| caller.user().map(str::to_owned))
    };
    let caller = node.logins.caller_by_password(None, None, "u", PASSWORD).await.unwrap();
    let voucher = node.logins.voucher(&caller).unwrap();
    assert_eq!(user(&voucher).as_deref(), Some("u"));
    // The names u and root in base64.
    assert_eq!(user(&voucher.replace(":dQ:", ":cm9vdA:")), None);
    change_password(node).await;
    assert_eq!(user(&voucher), None);
}

#[tokio::test]
async fn the_last_token_of_an_http_hold_only_renews_and_releases_it() {
    let cluster = cluster(1, &FLAGS).await;
    let (member, node) = (&cluster[0], cluster[0].node());
    latest(member).await;
    let channel = member.connect().await;
    let (_, first) = guard(&channel).await;
    let second = token(&channel, "u", PASSWORD).await.unwrap();
    let call = async |verb, token: &str, body: &Value| {
        post(member, verb, &format!("Bearer {token}"), body).await
    };
    let one = call("acquire", &first, &json!({"name": "rw1"})).await.unwrap();
    let lease = node.inspect().leases().ids_by_deadline().next().unwrap();
    let two = call("acquire", &first, &json!({"name": "rw2"})).await.unwrap();
    call("renew", &second, &two).await.unwrap();
    node.logins.expire_tokens();

    let headers = format!("Content-Type: application/json\r\nAuthorization: Bearer {first}\r\n");
    let both = json!({"handles": [one["handle"], two["handle"]]});
    let answer = gateway::begin(member, "/v1/locks/renew", &headers, &both).await.rest().await;
    let errors = [0, 1].map(|hold| answer["holds"][hold]["error"].as_str());
    assert_eq!(errors, [None, Some("unauthenticated")], "{answer}");

    let refused = Err("unauthenticated".to_owned());
    call("renew", &first, &one).await.unwrap();
    call("renew", &second, &two).await.unwrap();
    assert_eq!(call("renew", &first, &two).await, refused);
    assert_eq!(call("release", &second, &one).await, refused);
    assert_eq!(call("acquire", &first, &json!({"name": "rw3"})).await, refused);
    let attached = Stream::attach(member, &first, lease.0, u64::MAX).await;
    assert_eq!(attached.err().map(|status| status.code()), Some(Code::Unauthenticated));
    call("release", &first, &one).await.unwrap();
    assert!(!node.has_lease(lease));

    apply(node, AuthChange::UserRevokeRole { user: "u".into(), role: "r".into() }).await;
    assert_eq!(call("renew", &second, &two).await, Err("denied".to_owned()));
    change_password(node).await;
    assert_eq!(call("renew", &second, &two).await, refused);
}

#[tokio::test]
async fn renewals_over_http_keep_their_token_valid_for_other_calls() {
    let cluster = cluster(1, &[&FLAGS[..], &["--auth-token-ttl=4"]].concat()).await;
    let member = &cluster[0];
    latest(member).await;
    let (_, token) = guard(&member.connect().await).await;
    let login = format!("Bearer {token}");
    let hold = post(member, "acquire", &login, &json!({"name": "rw1"})).await.unwrap();
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        post(member, "renew", &login, &hold).await.unwrap();
    }
    post(member, "acquire", &login, &json!({"name": "rw2"})).await.unwrap();
}

#[tokio::test]
async fn a_free_lock_over_http_and_its_release_take_two_entries_at_any_member() {
    let cluster = cluster(3, &FLAGS).await;
    guard(&cluster[0].connect().await).await;
    for member in &cluster {
        latest(member).await;
        member.node().reader.read_barrier().await.unwrap();
        let login =
            format!("Bearer {}", token(&member.connect().await, "u", PASSWORD).await.unwrap());
        let mut entries = Vec::new();
        // The leader's own entries may fall into some rounds.
        for _ in 0..10 {
            let before = member.node().replica.applied_index();
            let held = post(member, "acquire", &login, &json!({"name": "rw"})).await.unwrap();
            post(member, "release", &login, &held).await.unwrap();
            entries.push(member.node().replica.applied_index() - before);
        }
        assert_eq!(entries.iter().min(), Some(&2), "{entries:?}");
        let denied = post(member, "acquire", &login, &json!({"name": "rd"})).await;
        assert_eq!(denied, Err("denied".to_owned()));
    }
}

#[tokio::test]
async fn a_wait_over_http_and_its_hand_over_take_two_entries_and_so_does_a_repeated_request() {
    let cluster = cluster(1, &FLAGS).await;
    let (member, node) = (&cluster[0], cluster[0].node());
    guard(&member.connect().await).await;
    latest(member).await;
    let login = format!("Bearer {}", token(&member.connect().await, "u", PASSWORD).await.unwrap());
    let call = async |verb, body: &Value| post(member, verb, &login, body).await.unwrap();
    let mut held = call("acquire", &json!({"name": "rw"})).await;
    let mut entries = Vec::new();
    // The leader's own entries may fall into some rounds.
    for round in 0..10 {
        let before = node.replica.applied_index();
        let wish = json!({"name": "rw", "ttl_seconds": 600, "wait_seconds": 30, "request_id": format!("{round:032}")});
        let release = async {
            let has_waiter = || (node.inspect().queue(b"rw", 0).1 == 2).then_some(());
            eventually(node, "a waiter", has_waiter).await;
            call("release", &held).await
        };
        held = tokio::join!(call("acquire", &wish), release).0;
        let handed_over = node.replica.applied_index();
        assert_eq!(call("acquire", &wish).await, held);
        entries.push((handed_over - before, node.replica.applied_index() - handed_over));
    }
    assert!(entries.contains(&(2, 2)), "{entries:?}");
}
