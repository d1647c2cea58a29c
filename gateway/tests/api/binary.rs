//! The binary protocol as its specification describes it. The Python tests cover shared memory, TLS and clusters.

use reqwest::Method;
use serde_json::{Value, json as value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::{TcpStream, UnixStream};
use ultrakv_gateway_core::server::Stream;
use ultrakv_wire::client::{Chain, Item, KEYS_MAX, Kind};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::fixture::{Fixture, json, settings};
use crate::tokens::{ADMIN, create, locked};
use crate::uploads::payload;

const MODEL: &str = r#"{"model": "m"}"#;
const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];

struct Client(BufStream<Box<dyn Stream>>);

impl Client {
    async fn connect(fixture: &Fixture, token: Option<&str>) -> Result<Self, String> {
        let stream = TcpStream::connect(fixture.http_address()).await;
        Self::greet(Box::new(stream.expect("a connection")), token).await
    }

    async fn greet(stream: Box<dyn Stream>, token: Option<&str>) -> Result<Self, String> {
        let mut client = Self(BufStream::new(stream));
        let hello = value!({"version": 1, "token": token}).to_string();
        client.send(&Kind::Hello.frame(hello.as_bytes())).await;
        client.receive().await.map(|_| client)
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("sent");
        self.0.flush().await.expect("sent");
    }

    async fn read(&mut self, length: u64) -> Vec<u8> {
        let mut bytes = vec![0; usize::try_from(length).expect("small")];
        self.0.read_exact(&mut bytes).await.expect("read");
        bytes
    }

    /// The body of the next frame, or the code of an error.
    async fn receive(&mut self) -> Result<Vec<u8>, String> {
        let kind = self.0.read_u32_le().await.expect("a frame") >> 8;
        let length = self.0.read_u32_le().await.expect("a length");
        let body = self.read(length.into()).await;
        if kind != 255 {
            return Ok(body);
        }
        let error: Value = serde_json::from_slice(&body).expect("JSON");
        Err(error["code"].as_str().expect("a code").to_owned())
    }

    async fn request(&mut self, kind: Kind, options: &str, keys: &[&[u8]], lengths: &[usize]) {
        let items = (0..).zip(lengths).map(|(index, length)| Item {
            index,
            region: 0,
            offset: 0,
            length: u64::try_from(*length).expect("small"),
        });
        let chain = Chain {
            options: options.as_bytes(),
            keys: keys.to_vec(),
            items: items.collect(),
        };
        self.send(&kind.frame(&chain.encode(kind))).await;
    }

    async fn lookup(&mut self, options: &str, keys: &[&[u8]]) -> Result<usize, String> {
        self.request(Kind::Locate, options, keys, &[]).await;
        let body = self.receive().await?;
        let placements = body.chunks(2).skip(2).take(keys.len());
        Ok(placements
            .take_while(|placement| placement.last() >= Some(&0x80))
            .count())
    }

    async fn store(&mut self, options: &str, blocks: &[Vec<u8>]) -> Result<Vec<u8>, String> {
        let lengths: Vec<usize> = blocks.iter().map(Vec::len).collect();
        self.request(Kind::Store, options, &KEYS, &lengths).await;
        for block in blocks {
            self.send(&[block.as_slice(), &xxh3_64(block).to_le_bytes()].concat())
                .await;
        }
        self.receive().await
    }

    async fn load(&mut self, options: &str, capacity: usize) -> Result<Vec<Vec<u8>>, String> {
        self.request(Kind::Load, options, &KEYS, &[capacity; 3])
            .await;
        let mut blocks = Vec::new();
        loop {
            let body = self.receive().await?;
            let Some((mut numbers, preamble)) = body.split_at_checked(32) else {
                assert_eq!(
                    body,
                    u32::try_from(blocks.len()).expect("few").to_le_bytes()
                );
                return Ok(blocks);
            };
            let [_, length, checksum, seed] =
                [(); 4].map(|()| bytes::Buf::get_u64_le(&mut numbers));
            let block = self.read(length).await;
            assert_eq!(
                xxh3_64_with_seed(&[preamble, &block].concat(), seed),
                checksum
            );
            blocks.push(block);
        }
    }

    async fn is_closed(&mut self) -> bool {
        self.0.read_u8().await.is_err()
    }
}

fn refused<T>(code: &str) -> Result<T, String> {
    Err(code.to_owned())
}

#[tokio::test]
async fn a_chain_is_stored_found_and_loaded_in_its_namespace_only() {
    let fixture = Fixture::open(settings()).await;
    let mut client = Client::connect(&fixture, None).await.expect("greeted");
    // Longer than a window of this cache, so that the load takes several.
    let blocks = [payload(1, 3 << 20), payload(2, 1)];
    assert_eq!(client.store(MODEL, &blocks).await, Ok(vec![0, 0]));
    assert_eq!(client.store(MODEL, &[payload(3, 9)]).await, Ok(vec![1]));
    assert_eq!(client.lookup(MODEL, &KEYS).await, Ok(2));
    assert!(client.load(MODEL, 3 << 20).await == Ok(blocks.to_vec()));
    assert_eq!(client.load(MODEL, 10).await, refused("buffer_too_small"));
    for other in [r#"{"model": "n"}"#, r#"{"model": "m", "salt": "s"}"#] {
        assert_eq!(client.lookup(other, &KEYS).await, Ok(0), "{other}");
    }
    let mut longest = KEYS.to_vec();
    longest.resize(KEYS_MAX, b"k");
    assert_eq!(client.lookup(MODEL, &longest).await, Ok(2));
    assert!(
        fixture.close().await,
        "an idle connection does not hold up a stop"
    );
    assert!(client.is_closed().await);
}

#[tokio::test]
async fn a_layout_fixes_the_length_and_belongs_to_the_namespace() {
    let fixture = Fixture::open(settings()).await;
    let mut client = Client::connect(&fixture, None).await.expect("greeted");
    let options = |dtype: &str, layers: u32| {
        let layout =
            value!({"dtype": dtype, "layers": layers, "heads": 2, "head_size": 8, "tokens": 4});
        value!({"model": "m", "layout": layout}).to_string()
    };
    for (dtype, length) in [
        ("float8_e4m3", 128),
        ("float8_e5m2", 128),
        ("float16", 256),
        ("bfloat16", 256),
        ("float32", 512),
    ] {
        let blocks = [payload(1, length)];
        assert_eq!(
            client.store(&options(dtype, 1), &blocks).await,
            Ok(vec![0]),
            "{dtype}"
        );
        assert_eq!(
            client.load(&options(dtype, 1), length).await,
            Ok(blocks.to_vec())
        );
    }
    for wrong in [
        options("int3", 1),
        options("float16", 0),
        r#"{"model": ""}"#.to_owned(),
        "[".to_owned(),
    ] {
        assert_eq!(
            client.lookup(&wrong, &KEYS).await,
            refused("options_invalid"),
            "{wrong}"
        );
    }
    let odd = client
        .store(&options("float16", 1), &[payload(1, 255)])
        .await;
    assert_eq!(odd, refused("layout_mismatch"));
}

#[tokio::test]
async fn a_store_that_is_damaged_or_too_large_stores_nothing_and_ends_the_connection() {
    let fixture = Fixture::open(settings()).await;
    for (length, data, code) in [
        (4, &[1_u8; 12][..], "checksum_mismatch"),
        ((16 << 20) + 1, &[], "block_too_large"),
        (0, &[], "block_empty"),
    ] {
        let mut client = Client::connect(&fixture, None).await.expect("greeted");
        assert_eq!(client.lookup(MODEL, &KEYS).await, Ok(0));
        client.request(Kind::Store, MODEL, &KEYS, &[length]).await;
        client.send(data).await;
        assert_eq!(client.receive().await, refused(code));
        assert!(client.is_closed().await);
    }
}

#[tokio::test]
async fn tokens_scopes_rates_and_quotas_hold_as_on_http() {
    let fixture = locked().await;
    let connect = async |name: &str, scopes: &[&str]| {
        let (status, made) =
            json(create(&fixture, &value!({"name": name, "scopes": scopes}))).await;
        assert_eq!(status, 201, "{made}");
        Client::connect(&fixture, made["token"].as_str())
            .await
            .expect("greeted")
    };
    assert_eq!(
        Client::connect(&fixture, None).await.map(drop),
        refused("token_missing")
    );
    let blocks = [payload(1, 4_096)];
    let mut writer = connect("writer", &["left:write"]).await;
    assert_eq!(writer.store(MODEL, &blocks).await, Ok(vec![0]));
    let mut other_service = connect("stranger", &["default:write"]).await;
    assert_eq!(other_service.lookup(MODEL, &KEYS).await, Ok(0));
    let mut reader = connect("reader", &["left:read"]).await;
    assert_eq!(reader.lookup(MODEL, &KEYS).await, Ok(1));
    assert_eq!(reader.store(MODEL, &blocks).await, refused("read_only"));

    let mut rare = connect("rare", &["left:read", "rate:1/day"]).await;
    assert_eq!(rare.lookup(MODEL, &KEYS).await, Ok(1));
    assert_eq!(rare.lookup(MODEL, &KEYS).await, refused("rate_limited"));
    let mut narrow = connect("narrow", &["left:read", "rate:2KiB/day"]).await;
    // Bytes are charged after the response is sent.
    let mut loaded = Ok(Vec::new());
    for _ in 0..100 {
        loaded = narrow.load(MODEL, 4_096).await;
    }
    assert_eq!(loaded, refused("quota_used_up"));

    let revoke = fixture.admin(Method::DELETE, "/v1/tokens/writer");
    assert_eq!(json(revoke.bearer_auth(ADMIN)).await.0, 200);
    assert_eq!(writer.lookup(MODEL, &KEYS).await, refused("token_unknown"));
    assert!(writer.is_closed().await);
}

#[tokio::test]
async fn socket_file_replaces_a_stale_one_but_not_a_live_one_and_is_removed_on_stop() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("socket");
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a stale socket"));
    let mut settings = settings();
    settings.binary.socket = Some(path.clone());
    let fixture = Fixture::open(settings.clone()).await;
    let second = ultrakv_gateway::hold(&settings).expect_err("the path is taken");
    assert!(second.hint().contains("binary.socket"), "{second}");

    let (_, nodes) = json(fixture.http(Method::GET, "/v1/kv/nodes")).await;
    let stream = UnixStream::connect(nodes["local"].as_str().expect("a path")).await;
    let mut client = Client::greet(Box::new(stream.expect("a connection")), None)
        .await
        .expect("greeted");
    client.send(&Kind::Register.frame(&[1, 0, 0, 0])).await;
    assert_eq!(client.receive().await, refused("region_invalid"));
    assert_eq!(client.lookup(MODEL, &KEYS).await, Ok(0));
    fixture.close().await;
    assert!(!path.exists());
}
