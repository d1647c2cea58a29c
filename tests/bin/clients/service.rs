//! The requests that clients send to each business service, and the cache information in its responses.

use serde_json::{Value, json};

/// A business service, and the request that clients send to it.
pub(crate) struct Service {
    pub(crate) name: &'static str,
    path: &'static str,
    /// Builds the request body for a subject.
    body: fn(&str) -> Value,
    /// The prefix and suffix around a task's id in its status path; `None` if the service responds synchronously.
    task: Option<[&'static str; 2]>,
    /// The JSON pointer to `cache_hit` in a response; `None` if the service does not cache its responses.
    cache_hit: Option<&'static str>,
}

/// An HTTP request to a business service.
pub(crate) struct ServiceCall {
    pub(crate) path: String,
    /// The body; `None` for a GET request.
    pub(crate) body: Option<Value>,
}

/// A parsed response.
pub(crate) enum ServiceReply {
    /// The work is complete; holds whether it was a cache hit, if the service reports that.
    Done(Option<bool>),
    /// The task is still running; holds the request that polls it.
    Pending(ServiceCall),
    /// The task failed, or the response is not as documented.
    Unexpected(String),
}

/// The six business services.
pub(crate) static SERVICES: [Service; 6] = [
    Service {
        name: "integration_system",
        path: "/api/v1/gateway/route",
        body: |subject| {
            let data = json!({"content": article(subject)});
            json!({"target_system": "content_redundancy", "endpoint": "/api/v1/analyze", "method": "POST", "data": data})
        },
        task: None,
        cache_hit: Some("/response/data/cache_hit"),
    },
    Service {
        name: "content_redundancy",
        path: "/api/v1/analyze",
        // The threshold differs from that of requests forwarded by the Integration System, so that the two do not share cached
        // responses.
        body: |subject| json!({"content": article(subject), "threshold": 0.7}),
        task: None,
        cache_hit: Some("/data/cache_hit"),
    },
    Service {
        name: "bul",
        path: "/query",
        body: |subject| json!({"query": subject, "business_area": "marketing"}),
        task: Some(["/tasks/", "/status"]),
        cache_hit: Some("/result/cache_hit"),
    },
    Service {
        name: "gamma_app",
        path: "/api/v1/content/generate",
        body: |subject| json!({"content_type": "blog_post", "topic": subject, "length": "short"}),
        task: None,
        cache_hit: Some("/cache_hit"),
    },
    Service {
        name: "business_agents",
        path: "/business-agents/agents/marketing_001/capabilities/campaign_planning/execute",
        body: |subject| json!({"inputs": {"product": subject, "target_audience": "offices"}}),
        task: None,
        cache_hit: Some("/cache_hit"),
    },
    Service {
        name: "export_ia",
        path: "/api/v1/export",
        body: |subject| {
            let section = json!({"heading": "Product", "content": article(subject)});
            json!({"content": {"title": subject, "sections": [section]}, "format": "html"})
        },
        task: Some(["/api/v1/export/", "/status"]),
        cache_hit: None,
    },
];

impl Service {
    /// Builds the request for a subject.
    pub(crate) fn call(&self, subject: &str) -> ServiceCall {
        ServiceCall {
            path: self.path.to_owned(),
            body: Some((self.body)(subject)),
        }
    }

    /// Parses a successful response.
    pub(crate) fn read(&self, response: &Value) -> ServiceReply {
        let text = |name: &str| response.get(name).and_then(Value::as_str);
        if let Some([before, after]) = self.task {
            match (text("status"), text("task_id")) {
                (Some("completed"), _) => {}
                (Some("queued" | "pending" | "processing"), Some(id)) => {
                    return ServiceReply::Pending(ServiceCall {
                        path: format!("{before}{id}{after}"),
                        body: None,
                    });
                }
                (status, _) => {
                    return ServiceReply::Unexpected(format!(
                        "a task is {}",
                        status.unwrap_or("nothing")
                    ));
                }
            }
        }
        let Some(pointer) = self.cache_hit else {
            return ServiceReply::Done(None);
        };
        match response.pointer(pointer).and_then(Value::as_bool) {
            Some(found) => ServiceReply::Done(Some(found)),
            None => ServiceReply::Unexpected("a response had no cache information".to_owned()),
        }
    }
}

/// Returns a few sentences about a subject.
fn article(subject: &str) -> String {
    format!(
        "{subject} We have it in every shop and keep it in a cool place. It is made by hand, in small numbers, by people who know how. \
         {subject} Whoever buys it once comes back for more, and tells others. It lasts for a year and costs less than dinner for two."
    )
}
