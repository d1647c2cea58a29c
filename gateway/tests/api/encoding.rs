//! Tests of encoded blocks: lossless codecs give identical responses, lossy codecs stay within the accepted error, and a service
//! that accepts no loss never gets any.

use std::time::Duration;

use reqwest::Method;
use serde_json::json as value;
use ultrakv_cache::KeySpace;
use ultrakv_config::{EncodingSettings, ServiceSettings, Settings, Strategy, StrategyOptions};
use ultrakv_model::ReferenceConfig;

use crate::fixture::{Fixture, json, send, settings};

const BLOCK_TOKENS: usize = 64;
/// The head size of the test model.
const DIMS: usize = 32;
const HEADS: usize = 2;
const LAYERS: usize = 2;
/// The number of test queries per attention head, none of which was used to choose a codec.
const QUERIES: usize = 32;

fn model() -> ReferenceConfig {
    ReferenceConfig {
        layers: LAYERS,
        hidden: 64,
        intermediate: 96,
        heads: HEADS,
        kv_heads: HEADS,
        head_size: DIMS,
        ..ReferenceConfig::standard(11)
    }
}

/// Settings with small pages, so that a smaller block takes fewer of them, and without the response cache, so that blocks are read.
fn with(change: impl FnOnce(&mut Settings)) -> Settings {
    let mut settings = settings();
    settings.cache.block_tokens = 64;
    settings.cache.page_bytes = 4 << 10;
    settings.process.response_cache = false;
    change(&mut settings);
    settings
}

async fn open(change: impl FnOnce(&mut Settings)) -> Fixture {
    Fixture::open_with(with(change), &model()).await
}

/// Returns a test prompt in which no two parts are equal.
fn text() -> String {
    (0..60)
        .map(|at| format!("line {at} says {}; ", at * at))
        .collect()
}

/// Generates from the test text, and returns the result and the number of reused tokens.
async fn generate(fixture: &Fixture, service: &str) -> (String, u64) {
    let body = value!({"text": text(), "max_length": 24, "temperature": 0});
    let request = fixture
        .http(Method::POST, "/api/v1/kv-cache/process")
        .header("x-ultrakv-service", service)
        .json(&body);
    let (status, response) = json(request).await;
    assert_eq!(status, 200, "{response}");
    let reused = response["metadata"]["reused_tokens"].as_u64();
    let result = response["result"].as_str().map(str::to_owned);
    (result.expect("text"), reused.expect("a count"))
}

/// Returns the K/V of the text's whole blocks, as a reader of the service gets them.
async fn kv_blocks(fixture: &Fixture, service: &str) -> Vec<Vec<u8>> {
    let domain = fixture.cluster().services().numbers_domain(service, None);
    let domain = domain.expect("a service");
    let tokens = fixture.engine().encode(&text()).expect("tokens");
    let chain = KeySpace::new(&domain.effective, &fixture.engine().key_inputs()).chain(&tokens);
    let deadline = fixture.cluster().clock().deadline(Duration::from_secs(60));
    let found = fixture
        .cluster()
        .blocks()
        .read(ultrakv_cluster::block::ReadRequest::prefix(
            &domain, &chain, deadline,
        ))
        .all()
        .await;
    let found = found.expect("an answer");
    found
        .into_iter()
        .flatten()
        .map(|block| block.extents.concat())
        .collect()
}

async fn used_bytes(fixture: &Fixture) -> u64 {
    let deadline = fixture.cluster().clock().deadline(Duration::from_secs(60));
    let reports = fixture
        .cluster()
        .cache()
        .stats(deadline)
        .await
        .expect("figures");
    reports.iter().map(|report| report.stats.usage.bytes).sum()
}

/// Keys and values of one head of one layer over all blocks, `[token][dim]`.
fn head(blocks: &[Vec<u8>], layer: usize, head: usize) -> [Vec<f64>; 2] {
    let tensor = |which: usize| {
        let at = ((layer * 2 + which) * HEADS + head) * BLOCK_TOKENS * DIMS * 4;
        let bytes = blocks
            .iter()
            .flat_map(|block| block[at..at + BLOCK_TOKENS * DIMS * 4].as_chunks::<4>().0);
        bytes
            .map(|number| {
                f64::from(f32::from_le_bytes([
                    number[0], number[1], number[2], number[3],
                ]))
            })
            .collect()
    };
    [tensor(0), tensor(1)]
}

fn tokens([keys, _]: &[Vec<f64>; 2]) -> f64 {
    f64::from(u32::try_from(keys.len() / DIMS).expect("few"))
}

/// Computes the attention output for a query over all tokens.
fn attention(query: &[f64], [keys, values]: &[Vec<f64>; 2]) -> Vec<f64> {
    let dot = |key: &[f64]| query.iter().zip(key).map(|(q, k)| q * k).sum::<f64>();
    let weights: Vec<f64> = keys
        .as_chunks::<DIMS>()
        .0
        .iter()
        .map(|key| dot(key).exp())
        .collect();
    let total: f64 = weights.iter().sum();
    let mut output = vec![0.0; DIMS];
    for (weight, value) in weights.iter().zip(values.as_chunks::<DIMS>().0) {
        for (sum, value) in output.iter_mut().zip(value) {
            *sum += weight / total * value;
        }
    }
    output
}

/// The largest relative error of a layer's attention output, over queries that were not used to choose a codec.
fn output_error(exact: &[Vec<u8>], coarse: &[Vec<u8>]) -> f64 {
    let mut state = 1_u64;
    let mut uniform = move || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        f64::from(u32::try_from(state >> 40).expect("24 bits")) / f64::from(1 << 24) - 0.5
    };
    let mut worst: f64 = 0.0;
    for layer in 0..LAYERS {
        let (mut error, mut norm) = (0.0, 0.0);
        for at in 0..HEADS {
            let (exact, coarse) = (head(exact, layer, at), head(coarse, layer, at));
            let squares: f64 = exact[0].iter().map(|k| k * k).sum();
            // Averaged per token, so that the norm includes the number of dimensions.
            let norm_of_key = (squares / tokens(&exact)).sqrt();
            for _ in 0..QUERIES {
                // Logits with a deviation of about two: attention of ordinary sharpness.
                let scale = 2.0 * 12_f64.sqrt() / norm_of_key;
                let query: Vec<f64> = (0..DIMS).map(|_| uniform() * scale).collect();
                let (a, b) = (attention(&query, &exact), attention(&query, &coarse));
                error += a.iter().zip(&b).map(|(a, b)| (a - b).powi(2)).sum::<f64>();
                norm += a.iter().map(|a| a * a).sum::<f64>();
            }
        }
        worst = worst.max((error / norm).sqrt());
    }
    worst
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lossless_blocks_give_the_same_output_as_raw_blocks() {
    let raw = open(|_| {}).await;
    let small = open(|settings| settings.cache.strategy = Strategy::Compressed).await;
    let (result, reused) = generate(&raw, "default").await;
    assert_eq!(reused, 0);
    assert_eq!(generate(&small, "default").await, (result.clone(), 0));
    let again = generate(&small, "default").await;
    assert_eq!(again.0, result);
    assert!(again.1 >= 5 * 64, "{} tokens reused", again.1);
    assert_eq!(again, generate(&raw, "default").await);
    let (plain, stored) = (
        kv_blocks(&raw, "default").await,
        kv_blocks(&small, "default").await,
    );
    assert!(plain.len() >= 6);
    assert_eq!(plain, stored, "every bit of every block");
    assert!(used_bytes(&small).await < used_bytes(&raw).await);
    assert!(raw.close().await && small.close().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lossy_blocks_shrink_by_codec_level_and_attention_stays_within_the_error_limit() {
    let raw = open(|_| {}).await;
    generate(&raw, "default").await;
    let (exact, raw_bytes) = (kv_blocks(&raw, "default").await, used_bytes(&raw).await);
    assert!(raw.close().await);
    for (error_ppm, bits, percent_max) in [(None, 8, 35), (Some(300_000), 4, 22)] {
        let fixture = open(|settings| {
            settings.cache.strategy = Strategy::Quantized;
            settings.cache.encoding.bits = Some(bits);
            let service = settings.services.entry("default".to_owned()).or_default();
            service.options.error_ppm = error_ppm;
        })
        .await;
        generate(&fixture, "default").await;
        let percent = used_bytes(&fixture).await * 100 / raw_bytes;
        assert!(percent <= percent_max, "{bits} bits take {percent} %");
        let coarse = kv_blocks(&fixture, "default").await;
        assert_eq!(coarse.len(), exact.len());
        assert_ne!(coarse, exact);
        let accepted = f64::from(error_ppm.unwrap_or(ultrakv_config::ERROR_PPM_DEFAULT)) / 1e6;
        let error = output_error(&exact, &coarse);
        assert!(error > 0.0 && error <= accepted, "{bits} bits: {error}");
        let (_, reused) = generate(&fixture, "default").await;
        assert!(reused >= 5 * 64, "{reused} tokens reused");
        assert!(fixture.close().await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lossless_service_gets_nothing_from_a_lossy_partner_in_its_share_group() {
    let exact = open(|_| {}).await;
    let (result, _) = generate(&exact, "left").await;
    assert!(exact.close().await);
    let fixture = open(|settings| {
        settings.cache.strategy = Strategy::Quantized;
        // The response cache too: a response that was computed from lossy blocks is lossy itself.
        settings.process.response_cache = true;
        for (name, error_ppm) in [("left", 0), ("right", 250_000)] {
            let service = ServiceSettings {
                share_group: Some("pair".to_owned()),
                options: StrategyOptions {
                    error_ppm: Some(error_ppm),
                    ..StrategyOptions::default()
                },
                ..ServiceSettings::default()
            };
            settings.services.insert(name.to_owned(), service);
        }
    })
    .await;
    generate(&fixture, "right").await;
    assert!(!kv_blocks(&fixture, "right").await.is_empty());
    assert!(kv_blocks(&fixture, "left").await.is_empty());
    assert_eq!(generate(&fixture, "left").await, (result.clone(), 0));
    let bits = kv_blocks(&fixture, "left").await;
    assert!(!bits.is_empty());
    assert_ne!(bits, kv_blocks(&fixture, "right").await);
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_chooses_how_its_blocks_are_stored_and_its_partners_read_them_bit_for_bit() {
    // The node sets no strategy, so the blocks of its other services stay raw while memory is free.
    let fixture = open(|settings| {
        let service = settings.services.entry("left".to_owned()).or_default();
        service.strategy = Some(Strategy::Compressed);
    })
    .await;
    let before = used_bytes(&fixture).await;
    let (result, _) = generate(&fixture, "left").await;
    let small = used_bytes(&fixture).await - before;
    assert_eq!(generate(&fixture, "default").await, (result.clone(), 0));
    let raw = used_bytes(&fixture).await - before - small;
    assert!(small > 0 && small < raw, "{small} and {raw} bytes");
    let exact = kv_blocks(&fixture, "default").await;
    assert!(exact.len() >= 6);
    assert_eq!(kv_blocks(&fixture, "right").await, exact);
    let (output, reused) = generate(&fixture, "right").await;
    assert_eq!(output, result);
    assert!(reused >= 5 * 64, "{reused} tokens reused");
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opaque_blocks_come_back_as_they_were_put_whatever_is_accepted() {
    let fixture = open(|settings| {
        settings.cache.encoding = EncodingSettings {
            quantize: Some(true),
            ..EncodingSettings::default()
        };
    })
    .await;
    let payload: Vec<u8> = (0..300_000_u32)
        .flat_map(|at| (at / 7).to_le_bytes())
        .collect();
    let path = "/v1/kv/blocks/numbers";
    let stored = send(fixture.http(Method::PUT, path).body(payload.clone())).await;
    assert_eq!(stored.status(), 201);
    let raw_bytes = u64::try_from(payload.len()).expect("small");
    assert!(used_bytes(&fixture).await < raw_bytes / 2, "kept smaller");
    let found = send(fixture.http(Method::GET, path)).await;
    assert_eq!(found.status(), 200);
    assert_eq!(found.bytes().await.expect("a body"), payload);
    let part = fixture
        .http(Method::GET, path)
        .header("range", "bytes=4000-4099");
    let part = send(part).await;
    assert_eq!(part.status(), 206);
    assert_eq!(part.bytes().await.expect("a body"), payload[4_000..4_100]);
    let batch = fixture
        .http(Method::POST, "/v1/kv/get")
        .json(&value!({"keys": ["numbers"]}));
    let batch = send(batch).await.bytes().await.expect("a body");
    assert!(batch.ends_with(&payload));
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_crash_loses_its_blocks_but_changes_no_result() {
    let fixture = open(|settings| settings.cache.strategy = Strategy::Compressed).await;
    let (result, _) = generate(&fixture, "default").await;
    for shard in ["node/cache/shard-0", "node/cache/shard-1"] {
        let dies = async { assert!(fixture.kill(shard)) };
        let (output, ()) = tokio::join!(generate(&fixture, "default"), dies);
        assert_eq!(output.0, result);
    }
    let (again, _) = generate(&fixture, "default").await;
    assert_eq!(again, result);
    assert!(fixture.close().await);
}
