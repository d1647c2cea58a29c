//! Tests of setting, listing and removing hard pins.

use reqwest::Method;
use serde_json::{Value, json as value};

use crate::fixture::{Fixture, failure, json, send, settings};

async fn call(fixture: &Fixture, method: Method, body: &Value) -> Value {
    let (status, response) = json(fixture.admin(method, "/v1/pins").json(body)).await;
    assert_eq!(status, 200, "{response}");
    response
}

#[tokio::test]
async fn operator_pins_and_unpins_a_block() {
    let fixture = Fixture::open(settings()).await;
    let stored = fixture.http(Method::PUT, "/v1/kv/blocks/kept");
    let stored = stored.body(vec![7_u8; 5_000]);
    assert_eq!(send(stored).await.status(), 201);
    let both = value!({"service": "default", "keys": ["kept", "missing"]});
    let response = call(&fixture, Method::PUT, &both).await;
    assert_eq!(response, value!({"pins": ["pinned", "absent"]}));

    let path = "/v1/policy/explain?key=kept";
    let (_, explanation) = json(fixture.admin(Method::GET, path)).await;
    assert_eq!(
        (&explanation["pin"], &explanation["can_go"]),
        (&"hard".into(), &false.into())
    );
    let (_, pins) = json(fixture.admin(Method::GET, "/v1/pins")).await;
    let pin = &pins["pins"][0];
    assert_eq!(
        (&pin["shares"], &pin["bytes"]),
        (&"service default".into(), &5_000.into())
    );
    assert_eq!(pin["key"], explanation["key"]);

    let response = call(&fixture, Method::DELETE, &both).await;
    assert_eq!(response, value!({"unpinned": 1}));
    let (_, pins) = json(fixture.admin(Method::GET, "/v1/pins")).await;
    assert_eq!(pins, value!({"pins": []}));

    for (body, expected) in [
        (value!({"keys": []}), (400, "batch_size")),
        (value!({"keys": [""]}), (400, "name_invalid")),
        (
            value!({"service": "nobody", "keys": ["kept"]}),
            (404, "unknown_service"),
        ),
    ] {
        let (status, code) = failure(fixture.admin(Method::PUT, "/v1/pins").json(&body)).await;
        assert_eq!((status, code.as_str()), expected, "{body}");
    }
}
