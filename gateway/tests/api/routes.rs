//! Tests that the OpenAPI documents match the routes that are served.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use reqwest::Method;
use serde_json::Value;

use crate::fixture::{Fixture, json, send, settings};

/// Every operation of a document: method, path with its parameters filled in, and its description.
fn operations(document: &Value) -> Vec<(Method, String, &Value)> {
    let paths = document["paths"].as_object().expect("paths");
    let mut operations = Vec::new();
    for (path, item) in paths {
        for (method, operation) in item.as_object().expect("methods") {
            let method = method.to_uppercase().parse().expect("a method");
            let filled = path.replace("{key}", "a-block").replace("{id}", "a-lease");
            let filled = filled.replace("{model}", "a-model");
            let filled = filled.replace("{webhook_id}", "a-webhook");
            let filled = filled.replace("{service}", "default");
            let filled = filled.replace("{name}", "default");
            assert!(
                !filled.contains('{'),
                "the test does not know a parameter of {path}"
            );
            operations.push((method, filled, operation));
        }
    }
    operations
}

/// Every `$ref` of a document.
fn references<'d>(value: &'d Value, found: &mut Vec<&'d str>) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(target)) = fields.get("$ref") {
                found.push(target);
            }
            fields.values().for_each(|value| references(value, found));
        }
        Value::Array(items) => items.iter().for_each(|value| references(value, found)),
        _ => {}
    }
}

#[tokio::test]
async fn every_documented_route_is_served() {
    let fixture = Fixture::open(settings()).await;
    for admin in [false, true] {
        let request = |method: Method, path: &str| {
            if admin {
                fixture.admin(method, path)
            } else {
                fixture.http(method, path)
            }
        };
        let (status, document) = json(request(Method::GET, "/openapi.json")).await;
        assert_eq!(status, 200);
        assert!(
            document["openapi"]
                .as_str()
                .is_some_and(|version| version.starts_with("3.1"))
        );
        let operations = operations(&document);
        assert!(operations.len() >= 10, "{operations:?}");
        let mut ids = BTreeSet::new();
        for (method, path, operation) in operations {
            let response = send(request(method.clone(), &path)).await;
            let status = response.status().as_u16();
            let body = response.text().await.expect("a body");
            assert!(
                !body.contains("route_unknown"),
                "{method} {path} is not served"
            );
            assert_ne!(status, 405, "{method} {path} is not served");
            assert!(status < 500, "{method} {path}: {status} {body}");
            let responses = operation["responses"].as_object().expect("responses");
            // The client follows redirects.
            let expected = if responses.contains_key("307") {
                "307".to_owned()
            } else {
                status.to_string()
            };
            for documented in ["400", "429", "500", "503", "504", &expected] {
                assert!(
                    responses.contains_key(documented),
                    "{method} {path} lacks {documented}"
                );
            }
            let id = operation["operationId"].as_str().expect("an id");
            assert!(ids.insert(id), "{id} is the id of two operations");
            let summary = operation["summary"].as_str().unwrap_or_default();
            assert!(!summary.is_empty(), "{method} {path} has no summary");
            let public = operation["security"].as_array().is_some_and(Vec::is_empty);
            assert!(public || responses.contains_key("401"), "{method} {path}");
            let mut parameters = Vec::new();
            references(&operation["parameters"], &mut parameters);
            let has_timeout = parameters.contains(&"#/components/parameters/RequestTimeout");
            assert!(
                public || has_timeout,
                "{method} {path} may say how long it waits"
            );
        }
        let mut found = Vec::new();
        references(&document, &mut found);
        assert!(!found.is_empty());
        for target in found {
            let pointer = target
                .strip_prefix('#')
                .expect("a reference within the document");
            assert!(
                document.pointer(pointer).is_some(),
                "{target} points nowhere"
            );
        }
    }
}

/// Returns the path and text of every gateway source file, except tests.
fn sources() -> Vec<(String, String)> {
    fn walk(folder: &Path, found: &mut Vec<(String, String)>) {
        for entry in fs::read_dir(folder).expect("the folder is readable") {
            let path = entry.expect("the entry is readable").path();
            let shown = path.display().to_string();
            if path.is_dir() {
                walk(&path, found);
            } else if !shown.contains("/tests") {
                found.push((
                    shown,
                    fs::read_to_string(&path).expect("the source is readable"),
                ));
            }
        }
    }
    let mut found = Vec::new();
    for folder in ["src", "core/src", "kv/src", "inference/src", "business/src"] {
        walk(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(folder),
            &mut found,
        );
    }
    assert!(!found.is_empty());
    found
}

/// A route exists only through `routes!`, which documents it, or on a service's listener, whose document is generated from its
/// routes. This reads the sources because axum does not list its routes.
#[test]
fn no_route_is_served_without_its_documentation() {
    for (path, text) in sources() {
        // The router of model servers has a method `route` too.
        let exempt = ["service/routes.rs", "core/src/openapi.rs", "/backend/"];
        if exempt.iter().any(|part| path.contains(part)) {
            continue;
        }
        for way in [".route(", ".route_service(", ".nest_service(", ".nest("] {
            assert!(!text.contains(way), "{path} uses {way}");
        }
    }
}

/// The name of the schema of the type that follows a derive: the one it is given, or its own.
fn schema_name(after_derive: &str) -> String {
    let alphanumeric = |text: &str| {
        text.chars()
            .take_while(char::is_ascii_alphanumeric)
            .collect()
    };
    for line in after_derive.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("#[schema(as = ") {
            return alphanumeric(name);
        }
        let item = line.trim_start_matches(|symbol| symbol != ' ').trim_start();
        let item = if line.starts_with("pub") { item } else { line };
        if let Some(name) = item
            .strip_prefix("struct ")
            .or_else(|| item.strip_prefix("enum "))
        {
            return alphanumeric(name);
        }
    }
    String::new()
}

/// Two types of one name would be one schema, and the document would describe only one of them.
#[test]
fn no_two_types_share_a_schema() {
    let mut homes: BTreeMap<String, String> = BTreeMap::new();
    for (path, text) in sources() {
        let derived = text.split("#[derive(").skip(1).filter_map(|rest| {
            let (derives, after) = rest.split_once(")]")?;
            let is_in_macro = after.split('{').next()?.contains("struct $");
            (derives.contains("ToSchema") && !is_in_macro).then(|| schema_name(after))
        });
        let declared = text.split("\nrequest_schema! {").skip(1).map(|rest| {
            let head = rest.lines().find(|line| line.ends_with(" {"));
            schema_name(&format!("struct {}", head.unwrap_or_default().trim()))
        });
        for name in derived.chain(declared) {
            assert!(!name.is_empty(), "a schema without a name in {path}");
            if let Some(other) = homes.insert(name.clone(), path.clone()) {
                panic!("{name} is a schema of {other} and of {path}");
            }
        }
    }
    assert!(homes.len() > 20, "{homes:?}");
}

#[tokio::test]
async fn the_index_is_public_and_its_links_are_served() {
    let fixture = Fixture::open(settings()).await;
    let (status, index) = json(fixture.http(Method::GET, "/")).await;
    assert_eq!(status, 200, "{index}");
    assert_eq!(index["version"], env!("CARGO_PKG_VERSION"));
    for link in ["docs", "openapi", "health", "models", "stats"] {
        let path = index[link].as_str().expect("a path");
        let response = send(fixture.http(Method::GET, path)).await;
        assert_ne!(response.status(), 404, "{path}");
    }
    let (_, document) = json(fixture.http(Method::GET, "/openapi.json")).await;
    let security = document["paths"]["/"]["get"]["security"].as_array();
    assert!(security.is_some_and(Vec::is_empty));
}

#[tokio::test]
async fn docs_page_needs_no_external_assets() {
    let fixture = Fixture::open(settings()).await;
    let page = send(fixture.http(Method::GET, "/docs/")).await;
    assert_eq!(page.status(), 200);
    let page = page.text().await.expect("the page");
    let assets: Vec<&str> = page
        .split(['"', '\''])
        .filter(|part| part.ends_with(".js") || part.ends_with(".css"))
        .collect();
    assert!(assets.len() >= 3, "{page}");
    for asset in assets {
        assert!(!asset.contains("//"), "{asset} comes from elsewhere");
        let path = format!("/docs/{}", asset.trim_start_matches("./"));
        let response = send(fixture.admin(Method::GET, &path)).await;
        assert_eq!(response.status(), 200, "{path}");
    }
    let start = send(fixture.http(Method::GET, "/docs/swagger-initializer.js")).await;
    assert!(
        start
            .text()
            .await
            .expect("the script")
            .contains("/openapi.json")
    );
    let missing = send(fixture.http(Method::GET, "/docs/nothing-here.js")).await;
    assert_eq!(missing.status(), 404);
    assert_eq!(
        missing.headers()["content-type"],
        "application/problem+json"
    );
}
