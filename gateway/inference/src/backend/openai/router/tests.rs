//! Tests of the routing decision on two servers.

use super::super::prefix::tests::prompt;
use super::*;

const BOTH: [Address; 2] = [
    Address { server: 0, host: 0 },
    Address { server: 1, host: 1 },
];

fn best(router: &Router, prompt: &Prefixes) -> (usize, &'static str) {
    let choice = router.choose(prompt, &BOTH, 0).unwrap();
    (choice.index, choice.reason)
}

fn send(router: &mut Router, server: usize, prompt: &Prefixes) -> u64 {
    let choice = router.choose(prompt, &BOTH[server..=server], 0).unwrap();
    router.begin(choice, prompt, true, 0)
}

/// Simulates a request from start to end, in which the server reports `percent` of the prompt as cached.
fn serve(router: &mut Router, server: usize, prompt: &Prefixes, percent: u64) {
    let request = send(router, server, prompt);
    router.computed(request, prompt);
    let tokens = prompt.bytes / 8;
    let usage = Usage {
        bytes: prompt.bytes,
        tokens,
        cached_tokens: tokens * percent / 100,
    };
    router.check(request, usage);
    router.end(request);
}

#[test]
fn a_prompt_follows_its_prefix_until_the_wait_there_costs_more() {
    let mut router = Router::default();
    let first = send(&mut router, 1, &prompt(0..10));
    assert_eq!(best(&router, &prompt(0..11)), (1, "prefix"));
    let long = send(&mut router, 1, &prompt(100..150));
    assert_eq!(best(&router, &prompt(0..11)), (0, "load"));
    router.first_token(long, 0);
    assert_eq!(best(&router, &prompt(0..11)), (1, "prefix"));
    router.withdraw(first, &prompt(0..10));
    assert_eq!(best(&router, &prompt(0..11)), (0, "load"));
}

#[test]
fn a_prompt_waits_longer_for_its_prefix_when_every_server_has_a_queue() {
    let mut router = Router::default();
    send(&mut router, 1, &prompt(0..10));
    send(&mut router, 1, &prompt(100..150));
    send(&mut router, 0, &prompt([200]));
    assert_eq!(best(&router, &prompt(0..11)), (1, "prefix"));
}

#[test]
fn many_decoding_requests_spread_a_common_prefix() {
    let mut router = Router::default();
    let spread_after = (0..100).position(|_| {
        let request = send(&mut router, 1, &prompt(0..70));
        router.first_token(request, 0);
        best(&router, &prompt(0..71)).0 == 0
    });
    assert!((16..40).contains(&spread_after.unwrap()));
}

#[test]
fn work_that_is_not_streamed_is_pending_for_its_predicted_time() {
    let (mut router, prompt) = (Router::default(), prompt(0..40));
    let choice = router.choose(&prompt, &BOTH[..1], 0).unwrap();
    router.begin(choice, &prompt, false, 0);
    assert_eq!(
        [1_000, 1_100].map(|ms| router.loads(ms)[&0].pending),
        [prompt.bytes, 0]
    );
}

#[test]
fn a_slow_server_gets_work_only_when_the_fast_one_has_a_queue() {
    let mut router = Router::default();
    for number in 0..40 {
        let server = number % 2;
        let request = send(
            &mut router,
            server,
            &prompt([1_000 + u32::try_from(number).unwrap()]),
        );
        router.first_token(request, [400, 100][server]);
        router.end(request);
    }
    send(&mut router, 1, &prompt(0..10));
    assert_eq!(best(&router, &prompt(10..20)).0, 1);
    send(&mut router, 1, &prompt(20..40));
    assert_eq!(best(&router, &prompt(10..20)).0, 0);
}

#[test]
fn misses_and_hits_teach_the_size_of_a_cache() {
    let mut router = Router::default();
    let nth = |number: u32| prompt(number * 4..number * 4 + 4);
    let is_held = |router: &Router, number| router.servers[&0].cache.find(&nth(number)).held > 0;
    (0..100).for_each(|number| serve(&mut router, 0, &nth(number), 1));
    assert!(is_held(&router, 40));
    (60..70).for_each(|number| serve(&mut router, 0, &nth(number), 0));
    assert!(!is_held(&router, 40) && is_held(&router, 95));
    serve(&mut router, 0, &nth(39), 100);
    assert!(is_held(&router, 40));
}

#[test]
fn a_hit_on_another_server_shows_a_shared_cache_and_lets_a_busy_server_shed() {
    let mut router = Router::default();
    serve(&mut router, 0, &prompt(0..20), 0);
    serve(&mut router, 0, &prompt(100..120), 0);
    send(&mut router, 0, &prompt(200..220));
    assert_eq!(best(&router, &prompt(100..121)), (0, "prefix"));
    serve(&mut router, 1, &prompt(0..21), 95);
    assert_eq!(best(&router, &prompt(100..121)), (1, "shared"));
}

#[test]
fn a_shared_prefix_is_loaded_on_the_machine_that_computed_it() {
    let mut router = Router::default();
    router.assume_shared_cache();
    serve(&mut router, 1, &prompt(0..20), 0);
    for (hosts, index) in [([0, 1], 1), ([1, 0], 0)] {
        let others = [(2, hosts[0]), (3, hosts[1])].map(|(server, host)| Address { server, host });
        assert_eq!(
            router.choose(&prompt(0..21), &others, 0).unwrap().index,
            index
        );
    }
}

#[test]
fn a_server_that_fails_does_not_look_idle() {
    let mut router = Router::default();
    let request = send(&mut router, 1, &prompt([0]));
    router.first_token(request, 0);
    (0..2).for_each(|_| router.penalize(0, 0));
    let chosen = [0, 4_000].map(|ms| router.choose(&prompt([1]), &BOTH, ms).unwrap().index);
    assert_eq!(chosen, [1, 0]);
}

/// Both servers share a cache, and each GPU holds 64 KiB of prompts at eight bytes a token.
fn with_known_sizes() -> Router {
    let mut router = Router::default();
    router.assume_shared_cache();
    for server in 0..2 {
        router.set_cache_tokens(server, Some(8_192));
    }
    router
}

#[test]
fn a_load_is_not_taken_for_a_hit_in_the_gpu() {
    let mut router = with_known_sizes();
    let nth = |number: u32| prompt(number * 8..number * 8 + 8);
    for number in 0..40 {
        serve(&mut router, 0, &nth(number), 1);
    }
    for number in 0..3 {
        serve(&mut router, 0, &nth(number), 100);
    }
    assert_eq!(best(&router, &nth(36)), (0, "prefix"));
    assert_eq!(best(&router, &nth(30)).1, "shared");
}

#[test]
fn a_prefix_stays_on_its_gpu_while_moved_ones_miss() {
    let mut router = with_known_sizes();
    let nth = |number: u32| prompt(number * 8..number * 8 + 8);
    let move_prompts = |router: &mut Router, numbers: std::ops::Range<u32>, percent: u64| {
        for number in numbers {
            serve(router, 0, &nth(number), 1);
            let request = router.choose(&nth(number), &BOTH, 0).unwrap();
            let moved = Choice {
                address: BOTH[1],
                own: Match::default(),
                ..request
            };
            let request = router.begin(moved, &nth(number), true, 0);
            let usage = Usage {
                bytes: nth(number).bytes,
                tokens: 1_024,
                cached_tokens: 1_024 * percent / 100,
            };
            router.check(request, usage);
            router.end(request);
        }
    };
    let best_beside_queue = |router: &mut Router, number| {
        serve(router, 0, &nth(number), 1);
        let queued = send(router, 0, &nth(number + 1));
        let (server, _) = best(router, &nth(number));
        router.end(queued);
        server
    };
    assert_eq!(best_beside_queue(&mut router, 100), 1);
    move_prompts(&mut router, 0..32, 1);
    assert_eq!(best_beside_queue(&mut router, 200), 0);
    move_prompts(&mut router, 32..96, 100);
    assert_eq!(best_beside_queue(&mut router, 300), 1);
}

#[test]
fn without_a_shared_cache_a_server_may_hold_more_than_its_gpu() {
    let mut router = Router::default();
    router.set_cache_tokens(0, Some(1));
    serve(&mut router, 0, &prompt(0..8), 1);
    serve(&mut router, 0, &prompt(8..16), 1);
    assert_eq!(best(&router, &prompt(0..8)), (0, "prefix"));
}
