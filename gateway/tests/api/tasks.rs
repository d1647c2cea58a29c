//! Tests of the tasks of BUL, Export IA and Business Agents: running, status and listing, in their documented shapes.

use std::time::Duration;

use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};

use crate::fixture::{
    Fixture, retry_until_cached, retry_while_unavailable as send, settings_with_services,
};

/// A generous timeout; a test that reaches it has failed.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

async fn fixture() -> Fixture {
    Fixture::open(settings_with_services(None)).await
}

async fn read(request: impl Fn() -> RequestBuilder) -> (u16, Value) {
    let response = send(request).await;
    let status = response.status().as_u16();
    (status, response.json().await.expect("the answer is JSON"))
}

async fn post(fixture: &Fixture, service: &str, path: &str, body: &Value) -> (u16, Value) {
    read(|| fixture.service(service, Method::POST, path).json(body)).await
}

async fn get(fixture: &Fixture, service: &str, path: &str) -> (u16, Value) {
    read(|| fixture.service(service, Method::GET, path)).await
}

/// Polls a path until the response satisfies `predicate`.
async fn poll_until(
    fixture: &Fixture,
    service: &str,
    path: &str,
    predicate: impl Fn(&Value) -> bool,
) -> Value {
    let wait = async {
        loop {
            let (status, response) = get(fixture, service, path).await;
            assert_eq!(status, 200, "{response}");
            if predicate(&response) {
                return response;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(TIMEOUT, wait).await {
        Ok(response) => response,
        Err(_) => panic!("{path}: {:?}", get(fixture, service, path).await),
    }
}

fn has_ended(response: &Value) -> bool {
    ["completed", "failed", "cancelled"].contains(&response["status"].as_str().unwrap_or_default())
}

fn text<'a>(response: &'a Value, field: &str) -> &'a str {
    response[field]
        .as_str()
        .unwrap_or_else(|| panic!("{field}: {response}"))
}

#[tokio::test]
async fn bul_writes_documents_through_both_of_its_families() {
    let fixture = fixture().await;
    let order = json!({"query": "Plan a shop", "business_area": "sales", "max_length": 8});
    let (status, queued) = post(&fixture, "bul", "/query", &order).await;
    assert_eq!(
        (status, text(&queued, "status")),
        (202, "queued"),
        "{queued}"
    );
    assert!(queued["estimated_time"].is_number(), "{queued}");
    let id = text(&queued, "task_id").to_owned();
    let done = poll_until(&fixture, "bul", &format!("/task/{id}/status"), has_ended).await;
    assert_eq!(
        (text(&done, "status"), &done["progress"]),
        ("completed", &json!(1.0)),
        "{done}"
    );
    assert_eq!(done["documents"][0]["type"], "markdown");
    // The other set of routes reports the same task.
    let (_, task) = get(&fixture, "bul", &format!("/tasks/{id}/status")).await;
    assert_eq!(task["result"]["document_id"], json!(id), "{task}");
    assert_eq!(task["result"]["title"], "Plan a shop");
    assert!(
        task["result"]["content"].is_string() && task["error"].is_null(),
        "{task}"
    );

    let order =
        json!({"query": "Plan a shop", "document_type": "memo", "format": "html", "max_length": 8});
    let (status, queued) = post(&fixture, "bul", "/documents/generate", &order).await;
    assert_eq!(status, 202, "{queued}");
    let second = text(&queued, "task_id").to_owned();
    poll_until(
        &fixture,
        "bul",
        &format!("/tasks/{second}/status"),
        has_ended,
    )
    .await;
    let path = format!("/task/{second}/download");
    let file = send(|| fixture.service("bul", Method::GET, &path)).await;
    assert_eq!(file.headers()["content-type"], "text/html; charset=utf-8");
    assert!(
        file.headers()["content-disposition"]
            .to_str()
            .is_ok_and(|it| it.starts_with("attachment"))
    );

    let (_, found) = get(&fixture, "bul", "/documents?business_area=sales").await;
    assert_eq!(
        (&found["total"], &found["documents"][0]["task_id"]),
        (&json!(1), &json!(id)),
        "{found}"
    );
    let (_, found) = get(&fixture, "bul", "/search?q=SHOP%20plan").await;
    assert_eq!(found["total"], 2, "{found}");
    let (_, found) = get(&fixture, "bul", "/search?q=prompt_tokens").await;
    assert_eq!(found["total"], 0, "names of fields are no words: {found}");
    let (_, stats) = get(&fixture, "bul", "/api/stats").await;
    assert_eq!(
        (
            &stats["completed_tasks"],
            &stats["business_area_distribution"]["sales"]
        ),
        (&json!(2), &json!(1)),
        "{stats}"
    );
    let path = format!("/tasks/{id}");
    let (_, deleted) = read(|| fixture.service("bul", Method::DELETE, &path)).await;
    assert_eq!(deleted["message"], "Task deleted", "{deleted}");
    assert_eq!(
        get(&fixture, "bul", &format!("/tasks/{id}/status")).await.0,
        404
    );
}

#[tokio::test]
async fn bul_takes_several_queries_at_once_and_each_becomes_a_task() {
    let fixture = fixture().await;
    // Stop the processor, so that no document is generated.
    post(&fixture, "bul", "/processor/stop", &json!({})).await;
    let order = json!({"queries": ["Plan a shop", "Plan a bar"]});
    let accepted = async {
        loop {
            let (status, batch) = post(&fixture, "bul", "/api/batch", &order).await;
            assert_eq!((status, &batch["total"]), (202, &json!(2)), "{batch}");
            // An overloaded node may briefly refuse one.
            if batch["refused"] == 0 {
                return batch;
            }
        }
    };
    let accepted = tokio::time::timeout(TIMEOUT, accepted).await;
    let batch = accepted.expect("both are taken in the end");
    assert_eq!(batch["errors"], json!([null, null]), "{batch}");
    let id = text(&batch["tasks"][1], "task_id");
    let (_, task) = get(&fixture, "bul", &format!("/task/{id}/status")).await;
    assert_eq!(text(&task, "status"), "queued", "{task}");
    let (_, listed) = get(&fixture, "bul", "/tasks?limit=1").await;
    assert_eq!(text(&listed["tasks"][0], "status"), "queued", "{listed}");
    let (status, empty) = post(&fixture, "bul", "/batch", &json!({"queries": []})).await;
    assert_eq!((status, text(&empty, "code")), (400, "field_invalid"));
}

#[tokio::test]
async fn a_stopped_processor_begins_nothing_and_what_waits_can_be_cancelled() {
    let fixture = fixture().await;
    let (_, stopped) = post(&fixture, "bul", "/processor/stop", &json!({})).await;
    assert_eq!(stopped["is_running"], false, "{stopped}");
    let (_, queued) = post(
        &fixture,
        "bul",
        "/query",
        &json!({"query": "Wait", "max_length": 4}),
    )
    .await;
    let id = text(&queued, "task_id").to_owned();
    let path = format!("/tasks/{id}");
    let spanish = || {
        fixture
            .service("bul", Method::DELETE, &path)
            .header("accept-language", "es")
    };
    let (_, cancelled) = read(spanish).await;
    // If the request is retried after an unacknowledged cancellation, it deletes the task instead.
    assert_eq!(text(&cancelled, "status"), "cancelled");
    assert!(
        text(&cancelled, "message").starts_with("Tarea "),
        "{cancelled}"
    );
    let (_, started) = post(&fixture, "bul", "/processor/start", &json!({})).await;
    assert_eq!(started["is_running"], true);
    let (_, status) = get(&fixture, "bul", "/processor/status").await;
    assert_eq!(
        (&status["is_running"], &status["open_tasks"]),
        (&json!(true), &json!(0)),
        "{status}"
    );
}

#[tokio::test]
async fn export_ia_produces_every_format_and_reports_unsupported_ones() {
    let fixture = fixture().await;
    let content = json!({"title": "Año: informe", "sections": [{"heading": "Uno", "content": "Un **tercio** de 3."}]});
    for (format, begins) in [
        ("pdf", b"%PDF".as_slice()),
        ("docx", b"PK"),
        ("html", b"<!"),
        ("markdown", b"Informe"),
        ("rtf", b"{\\rtf"),
        ("txt", b""),
        ("json", b"{"),
        ("xml", b"<?xml"),
    ] {
        let order = json!({"content": content, "format": format, "document_type": "report"});
        let (status, queued) = post(&fixture, "export_ia", "/api/v1/export", &order).await;
        assert_eq!(
            (status, text(&queued, "status")),
            (202, "pending"),
            "{queued}"
        );
        let id = text(&queued, "task_id").to_owned();
        let path = format!("/api/v1/export/{id}");
        let done = poll_until(&fixture, "export_ia", &format!("{path}/status"), has_ended).await;
        assert_eq!(text(&done, "status"), "completed", "{done}");
        assert!(done["quality_score"].is_number(), "{done}");
        let file =
            send(|| fixture.service("export_ia", Method::GET, text(&done, "file_path"))).await;
        assert_eq!(file.status(), StatusCode::OK);
        let bytes = file.bytes().await.expect("a file");
        assert!(bytes.starts_with(begins), "{format}");
        assert_eq!(json!(bytes.len()), done["file_size"]);
    }
    let order = json!({"content": content, "format": "png"});
    assert_eq!(
        post(&fixture, "export_ia", "/api/v1/export", &order)
            .await
            .0,
        501
    );
    let empty = json!({"content": {"title": "x", "sections": [{}]}, "format": "txt"});
    let (status, refused) = post(&fixture, "export_ia", "/api/v1/export", &empty).await;
    assert_eq!(
        (status, text(&refused, "code")),
        (400, "document_without_content")
    );
    for id in ["../../etc/passwd", "..%2F..%2Fetc%2Fpasswd", "x"] {
        let path = format!("/api/v1/export/{id}/download");
        let response = send(|| fixture.service("export_ia", Method::GET, &path)).await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND, "{id}");
    }
    let (status, scores) = post(
        &fixture,
        "export_ia",
        "/api/v1/validate",
        &json!({"content": content}),
    )
    .await;
    assert!(status == 200 && scores["overall"].is_number(), "{scores}");
}

#[tokio::test]
async fn export_reports_what_it_used_of_its_template_and_styles() {
    let fixture = fixture().await;
    let content = json!({"title": "Hours", "sections": [{"content": "To all."}, {"heading": "Mine", "content": "Closed."}]});
    let order = json!({
        "content": content, "format": "html", "document_type": "memo", "template": "outline",
        "custom_styles": {"primary_color": "#aa1100", "font": "Arial"},
    });
    let (status, queued) = post(&fixture, "export_ia", "/export", &order).await;
    assert_eq!((status, text(&queued, "template")), (202, "outline"));
    assert_eq!(queued["ignored_styles"], json!(["font"]));
    let path = format!("/export/{}", text(&queued, "task_id"));
    poll_until(&fixture, "export_ia", &format!("{path}/status"), has_ended).await;
    let path = format!("{path}/download");
    let file = send(|| fixture.service("export_ia", Method::GET, &path)).await;
    let page = file.text().await.expect("a page");
    for expected in ["To and from", "Mine", "aa1100"] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
}

#[tokio::test]
async fn agents_respond_and_report_required_inputs() {
    let fixture = fixture().await;
    let (_, agents) = get(&fixture, "business_agents", "/business-agents/agents").await;
    assert_eq!(agents["total"], 5);
    let inputs = json!({"inputs": {"product": "Café", "target_audience": "oficinas"}, "parameters": {"max_length": 6}});
    let path = "/business-agents/agents/marketing_001/capabilities/campaign_planning/execute";
    let (status, done) = post(&fixture, "business_agents", path, &inputs).await;
    assert_eq!(
        (status, text(&done, "status")),
        (200, "completed"),
        "{done}"
    );
    retry_until_cached(|| fixture.post_stale("business_agents", path, &inputs)).await;
    let (status, refused) = post(&fixture, "business_agents", path, &json!({"inputs": {}})).await;
    assert_eq!(
        (status, text(&refused, "code")),
        (400, "agent_inputs_missing")
    );
    let (status, _) = post(
        &fixture,
        "business_agents",
        "/agents/nobody/execute",
        &json!({"capability_name": "x"}),
    )
    .await;
    assert_eq!(status, 404);
}

#[tokio::test]
async fn a_workflow_runs_every_kind_of_step_and_keeps_what_they_made() {
    let fixture = fixture().await;
    let definition = json!({
        "name": "Launch", "variables": {"product": "Cheese"},
        "steps": [
            {"name": "plan", "step_type": "task", "agent_type": "marketing_001", "next_steps": ["both"],
             "parameters": {"capability": "campaign_planning", "max_length": 4,
                            "inputs": {"product": "{{ product }}", "target_audience": "shops"}}},
            {"name": "both", "step_type": "parallel", "parallel_steps": ["memo", "again"], "next_steps": ["choose"]},
            {"name": "memo", "step_type": "document_generation",
             "parameters": {"title": "{{ product }} memo", "document_type": "memo", "format": "txt", "max_length": 4}},
            {"name": "again", "step_type": "loop", "parallel_steps": ["line"], "parameters": {"max_iterations": 2}},
            {"name": "line", "step_type": "sequence", "parallel_steps": ["write"]},
            {"name": "write", "step_type": "document_generation",
             "parameters": {"title": "Part {{ loop.index }}", "max_length": 4}},
            {"name": "choose", "step_type": "condition",
             "conditions": [{"expression": "steps.memo.output.word_count >= 0", "next_step": "call"}]},
            {"name": "call", "step_type": "api_call", "max_retries": 0, "parameters": {"target": "{{ steps.memo.output.title }}", "path": "/"}}
        ]
    });
    let workflows = "/business-agents/workflows";
    let (status, kept) = post(&fixture, "business_agents", workflows, &definition).await;
    assert_eq!(status, 201, "{kept}");
    let path = format!("{workflows}/{}", text(&kept, "workflow_id"));
    let (status, begun) = post(
        &fixture,
        "business_agents",
        &format!("{path}/execute"),
        &json!({}),
    )
    .await;
    assert_eq!(status, 202, "{begun}");
    let done = poll_until(
        &fixture,
        "business_agents",
        &format!("{path}/status"),
        has_ended,
    )
    .await;
    // Every step before the call ran. The call's target does not exist, so the run reports a failure.
    assert_eq!(
        (text(&done, "status"), &done["error"]["code"]),
        ("failed", &json!("step_failed")),
        "{done}"
    );
    let status = fixture.service("business_agents", Method::GET, &format!("{path}/status"));
    let (_, translated) = crate::fixture::json(status.header("accept-language", "es")).await;
    assert!(text(&translated["error"], "detail").starts_with("un paso falló"));
    let steps = &done["steps"];
    assert_eq!(
        (&steps["write"]["runs"], &steps["call"]["failures"]),
        (&json!(2), &json!(1)),
        "{done}"
    );
    let memo = text(&steps["memo"]["output"], "document_id").to_owned();
    let (_, document) = get(&fixture, "business_agents", &format!("/documents/{memo}")).await;
    assert_eq!(document["title"], "Cheese memo", "{document}");
    let (_, documents) = get(&fixture, "business_agents", "/documents").await;
    assert_eq!(documents["total"], 3, "{documents}");
    let (status, exported) = get(&fixture, "business_agents", &format!("{path}/export")).await;
    assert_eq!((status, &exported["name"]), (200, &json!("Launch")));
    let (status, again) = post(&fixture, "business_agents", "/workflows/import", &exported).await;
    assert_eq!(status, 201, "{again}");
}

#[tokio::test]
async fn pausing_and_deleting_a_workflow_reach_all_of_its_runs() {
    let (fixture, service) = (fixture().await, "business_agents");
    let definition = json!({"name": "Long", "steps": [
        {"name": "again", "step_type": "loop", "parallel_steps": ["write"], "parameters": {"max_iterations": 1000}},
        {"name": "write", "step_type": "document_generation", "parameters": {"title": "Part {{ loop.index }}", "max_length": 4}},
    ]});
    let (_, kept) = post(&fixture, service, "/workflows", &definition).await;
    let path = format!("/workflows/{}", text(&kept, "workflow_id"));
    let order =
        async |what: &str| post(&fixture, service, &format!("{path}/{what}"), &json!({})).await;
    let runs = [order("execute").await.1, order("execute").await.1];
    let all_are = async |status: &str| {
        for run in &runs {
            let path = format!("/documents/{}", text(run, "execution_id"));
            poll_until(&fixture, service, &path, |run| run["status"] == status).await;
        }
    };
    assert_eq!(order("pause").await.0, 200);
    all_are("paused").await;
    assert_eq!(order("resume").await.0, 200);
    all_are("running").await;
    let (status, _) = read(|| fixture.service(service, Method::DELETE, &path)).await;
    assert_eq!(status, 200);
    all_are("cancelled").await;
}

#[tokio::test]
async fn a_workflow_that_cannot_run_is_refused_when_it_is_made() {
    let fixture = fixture().await;
    let of = |steps: Value| json!({"name": "w", "steps": steps});
    let rows = [
        (
            json!([{"name": "a", "step_type": "dance"}]),
            "workflow_invalid",
        ),
        (
            json!([{"name": "a", "step_type": "task", "next_steps": ["b"]}]),
            "workflow_invalid",
        ),
        (
            json!([{"name": "a", "step_type": "task", "agent_type": "x", "parameters": {"capability": "y"}}]),
            "agent_unknown",
        ),
    ];
    for (steps, code) in rows {
        let (status, refused) = post(&fixture, "business_agents", "/workflows", &of(steps)).await;
        assert_eq!((status, text(&refused, "code")), (400, code), "{refused}");
    }
}

#[tokio::test]
async fn tasks_and_workflows_of_the_built_in_model_are_marked_as_placeholders() {
    let fixture = fixture().await;
    let order = json!({"query": "Plan a fair", "max_length": 8});
    let (_, queued) = post(&fixture, "bul", "/query", &order).await;
    let path = format!("/tasks/{}/status", text(&queued, "task_id"));
    let done = poll_until(&fixture, "bul", &path, has_ended).await;
    assert!(done["warnings"].to_string().contains("--model"), "{done}");
    let in_spanish = || {
        fixture
            .service("bul", Method::GET, &path)
            .header("accept-language", "es")
    };
    let (_, done) = read(in_spanish).await;
    assert!(
        done["warnings"].to_string().contains("de relleno"),
        "{done}"
    );

    let service = "business_agents";
    let step = json!({"name": "write", "step_type": "document_generation", "parameters": {"title": "Fair", "max_length": 8}});
    let (_, made) = post(
        &fixture,
        service,
        "/workflows",
        &json!({"name": "Fair", "steps": [step]}),
    )
    .await;
    let path = format!("/workflows/{}", text(&made, "workflow_id"));
    post(&fixture, service, &format!("{path}/execute"), &json!({})).await;
    let done = poll_until(&fixture, service, &format!("{path}/status"), has_ended).await;
    assert!(done["warnings"].to_string().contains("--model"), "{done}");
}

#[tokio::test]
async fn an_export_warns_of_its_losses_before_and_after() {
    let fixture = fixture().await;
    let section =
        json!({"heading": "Estado", "content": "El pedido ya está en camino 🦀 ![mapa](mapa.png)"});
    let content = json!({"title": "Envío", "sections": [section]});
    let order = json!({"content": content, "format": "pdf", "quality_level": "basic"});
    let (_, scores) = post(&fixture, "export_ia", "/validate", &order).await;
    assert!(
        scores["warnings"].to_string().contains("U+1F980"),
        "{scores}"
    );
    let (_, queued) = post(&fixture, "export_ia", "/export", &order).await;
    let path = format!("/export/{}/status", text(&queued, "task_id"));
    let done = poll_until(&fixture, "export_ia", &path, has_ended).await;
    assert_eq!(done["error"]["code"], "pdf_characters_missing", "{done}");

    let order = json!({"content": content, "format": "docx", "quality_level": "basic"});
    let (_, scores) = post(&fixture, "export_ia", "/validate", &order).await;
    let (_, queued) = post(&fixture, "export_ia", "/export", &order).await;
    let path = format!("/export/{}/status", text(&queued, "task_id"));
    let done = poll_until(&fixture, "export_ia", &path, has_ended).await;
    assert!(done["warnings"].to_string().contains("Pictures"), "{done}");
    assert_eq!(done["warnings"], scores["warnings"]);

    let order = json!({"content": content, "output_format": "html"});
    let page = send(|| {
        fixture
            .service("gamma_app", Method::POST, "/export/document")
            .json(&order)
    })
    .await;
    let header = |name: &str| page.headers()[name].to_str().expect("ASCII");
    assert!(header("x-warning").starts_with("Pictures"));
    assert!(header("content-disposition").contains("filename=\"Envio.html\""));
    assert!(page.text().await.expect("a page").contains("lang=\"es\""));
}
