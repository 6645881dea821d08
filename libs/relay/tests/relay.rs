//! Relays on loopback, with a service that repeats what it hears.

use std::sync::Arc;
use std::time::Duration;

use relay::{Identity, OwnServices, Peer, Relay, Route, Routes, Target};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use wire::listener::Listener;
use wire::sockets::Sockets;

const SERVICE: &str = "echo";

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    (listener, address)
}

fn new_relay() -> Relay {
    Relay::new(Identity::from_secret(&Identity::new_secret().expect("a key")).expect("a key"))
}

fn routes_to(route: Route) -> Routes {
    Routes { services: [(SERVICE.to_owned(), route)].into(), ..Routes::default() }
}

/// A node with the service, which trusts `caller`; its routes; and how to call it.
async fn server_for(caller: &Relay) -> (Relay, Routes, Peer) {
    let (echo, echo_address) = listen().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = echo.accept().await {
            let (mut reader, mut writer) = stream.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
        }
    });

    let relay = new_relay();
    let (listener, address) = listen().await;
    let routes = Routes {
        trusted: [caller.public_key().clone()].into(),
        ..routes_to(Target::Tcp(echo_address).into())
    };
    relay.set_routes(routes.clone());
    let own = OwnServices {
        names: &["own"],
        runtime: tokio::runtime::Handle::current(),
        handler: Arc::new(|_, _, _| Box::pin(async {})),
    };
    tokio::spawn(relay.clone().accept_peers(listener, own));

    let peer = Peer { address, key: relay.public_key().clone() };
    (relay, routes, peer)
}

async fn client_of(relay: &Relay, timeout: Duration) -> TcpStream {
    let listener = Listener::bind("127.0.0.1:0", &Sockets::default()).await.expect("a port");
    let address = listener.address().to_owned();
    tokio::spawn(relay.clone().forward(listener, SERVICE.into(), timeout));
    TcpStream::connect(address).await.expect("a connection")
}

async fn is_echoed(client: &mut TcpStream) -> bool {
    client.write_u8(7).await.is_ok() && client.read_u8().await.is_ok_and(|byte| byte == 7)
}

async fn ends(mut client: TcpStream) -> bool {
    tokio::time::timeout(Duration::from_secs(20), client.read_u8())
        .await
        .is_ok_and(|read| read.is_err())
}

#[tokio::test]
async fn a_client_is_held_until_there_is_a_route_and_all_its_bytes_arrive() {
    let caller = new_relay();
    let (_server, _, peer) = server_for(&caller).await;
    let (mut reader, mut writer) = client_of(&caller, Duration::from_secs(60)).await.into_split();
    let sent: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    let mut heard = Vec::new();

    let routing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        caller.set_routes(routes_to(Target::Remote(peer).into()));
    };
    let sending = async { writer.write_all(&sent).await.and(writer.shutdown().await) };
    let (written, read, ()) = tokio::join!(sending, reader.read_to_end(&mut heard), routing);

    written.and(read).unwrap();
    assert!(heard == sent);
}

#[tokio::test]
async fn both_sides_must_have_the_registered_key() {
    let caller = new_relay();
    let untrusted = new_relay();
    let (_server, _, peer) = server_for(&caller).await;

    assert!(caller.call(&peer, SERVICE).await.is_ok());
    assert!(untrusted.call(&peer, SERVICE).await.is_err());
    assert!(untrusted.call(&peer, "own").await.is_err());
    assert!(
        caller
            .call(&Peer { key: untrusted.public_key().clone(), ..peer.clone() }, SERVICE)
            .await
            .is_err()
    );
    assert!(caller.call(&peer, "another").await.is_err());
}

#[tokio::test]
async fn new_nodes_and_commands_are_noticed_and_health_checks_are_not() {
    let caller = new_relay();
    let (server, _, peer) = server_for(&caller).await;
    // Returns when the server is done with this caller.
    let say = async |words: &[u8]| {
        let mut stream = TcpStream::connect(&peer.address).await.unwrap();
        stream.write_all(words).await.and(stream.shutdown().await).unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    };
    let counts = async |expected| {
        let reached = async {
            while server.unknown_callers() < expected {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reached).await.unwrap();
        assert_eq!(server.unknown_callers(), expected);
    };

    say(b"").await;
    caller.call(&peer, SERVICE).await.unwrap();
    counts(0).await;
    say(b"the roster has changed\n").await;
    counts(1).await;
    assert!(new_relay().call(&peer, SERVICE).await.is_err());
    counts(2).await;
}

/// Hazards H-N14 and H-N19.
#[tokio::test]
async fn a_connection_ends_with_its_route_or_with_the_trust_in_its_caller() {
    for case in 0..4 {
        let caller = new_relay();
        let (server, routes, peer) = server_for(&caller).await;
        caller.set_routes(routes_to(Target::Remote(peer.clone()).into()));
        let mut client = client_of(&caller, Duration::ZERO).await;
        assert!(is_echoed(&mut client).await);

        match case {
            0 => caller.set_routes(routes_to(Route { target: Target::Remote(peer), boot_id: 1 })),
            1 => server.set_routes(Routes { trusted: [].into(), ..routes }),
            2 => server.set_routes(Routes { lost: routes.trusted.clone(), ..routes }),
            _ => server.set_routes(Routes { services: [].into(), ..routes }),
        }

        assert!(ends(client).await, "case {case}");
    }
}

#[tokio::test]
async fn without_patience_a_client_hears_at_once_that_there_is_no_route() {
    assert!(ends(client_of(&new_relay(), Duration::ZERO).await).await);
}

#[tokio::test]
async fn a_client_is_held_while_the_other_node_still_misses_this_one() {
    let caller = new_relay();
    let (server, routes, peer) = server_for(&caller).await;
    server.set_routes(Routes { lost: routes.trusted.clone(), ..routes.clone() });
    caller.set_routes(routes_to(Target::Remote(peer).into()));

    let mut client = client_of(&caller, Duration::from_secs(60)).await;
    tokio::time::sleep(Duration::from_millis(300)).await;

    server.set_routes(routes);
    assert!(is_echoed(&mut client).await);
}

/// Hazard H-N87.
#[tokio::test]
async fn a_silent_client_costs_the_service_no_connection() {
    let (service, service_address) = listen().await;
    let relay = new_relay();
    relay.set_routes(routes_to(Target::Tcp(service_address).into()));
    let listener = Listener::bind("127.0.0.1:0", &Sockets::default()).await.expect("a port");
    let address = listener.address().to_owned();
    tokio::spawn(relay.forward_clients(listener, SERVICE.into(), Duration::from_secs(60)));

    let _silent = TcpStream::connect(&address).await.expect("a connection");
    let mut speaker = TcpStream::connect(&address).await.expect("a connection");
    speaker.write_u8(7).await.expect("room for a byte");

    let (mut first, _) = service.accept().await.expect("a client");
    let heard = tokio::time::timeout(Duration::from_secs(20), first.read_u8()).await;
    assert_eq!(heard.expect("the first connection is the speaker's").ok(), Some(7));
}
