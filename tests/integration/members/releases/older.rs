//! A member does not start beside one of a release before the previous, and leaves its data for that release.

use holdfast_messages::pb::peer::membership_server::MembershipServer;
use tonic::transport::server::TcpIncoming;

use super::super::scripted::Follower;
use super::*;

#[tokio::test]
async fn a_rolling_upgrade_from_an_older_release_is_refused_before_the_data_are_converted() {
    let release = Release::named("0.8.0");
    let unpack = |member, data: &Path| {
        files::unpack(&directory(release).join(format!("cluster.m{member}")), data);
    };
    // The second member introduces the cluster, and a stand-in for the third reports the older release.
    let running = Rerouted::default();
    let members = open_behind(&running, 3, unpack).await;
    let (older, listener) = (Follower::new(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let reported = holdfast_base::types::Release::parse(release.name).unwrap();
    older.script.send_modify(|script| script.release = reported);
    let mut routes = running.0.lock().unwrap().clone();
    routes.insert(peer_url(2), listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_service(MembershipServer::new(older));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));

    let folder = TempDir::new().unwrap();
    let data = folder.path().join("data");
    unpack(0, &data);
    let state = || std::fs::read(data.join("state/CURRENT")).unwrap();
    let before = state();
    let initial = Vec::from_iter((0..3).map(|it| format!("m{it}={}", peer_url(it))));
    let arguments = [
        "holdfast".to_owned(),
        "--name=m0".to_owned(),
        format!("--data-dir={}", data.display()),
        format!("--initial-advertise-peer-urls={}", peer_url(0)),
        format!("--initial-cluster={}", initial.join(",")),
    ];
    let config = Program::try_parse_from(arguments).unwrap().server.check_with([], 2).unwrap();
    let platform =
        Platform { dial: Arc::new(Rerouted(Arc::new(Mutex::new(routes)))), ..platform() };
    let Err(refusal) = bootstrap::start(&settings(&config), platform).await else {
        panic!("it has started");
    };
    let refusal = refusal.to_string();
    assert!(refusal.contains("member m2 runs release 0.8.0"), "{refusal}");
    assert!(refusal.contains("upgrade every member to 0.9.0 first, or stop all"), "{refusal}");
    assert_eq!(state(), before);
    futures::future::join_all(members.into_iter().map(Running::kill)).await;
}
