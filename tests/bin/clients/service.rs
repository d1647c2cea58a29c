//! The requests that clients send to each business service, and the cache information in its responses.

use serde_json::{Value, json};

/// One of the services, and what is asked of it.
pub(crate) struct Service {
    pub(crate) name: &'static str,
    path: &'static str,
    /// The body of a request about something.
    body: fn(&str) -> Value,
    /// What stands before and after a task's id where the service tells how far it is; none where it answers at once.
    task: Option<[&'static str; 2]>,
    /// Where an answer tells whether it was found whole; none where the service writes its answers anew.
    cache_hit: Option<&'static str>,
}

/// A request.
pub(crate) struct Errand {
    pub(crate) path: String,
    /// None for what is only read.
    pub(crate) body: Option<Value>,
}

/// What an answer says.
pub(crate) enum Said {
    /// All that was asked for, and whether it was found whole, where the service tells that.
    Done(Option<bool>),
    /// A task goes on: where to look after it.
    Open(Errand),
    /// That it failed, or nothing that is documented.
    Odd(String),
}

/// The six of the house.
pub(crate) static SERVICES: [Service; 6] = [
    Service {
        name: "integration_system",
        path: "/api/v1/gateway/route",
        body: |about| {
            let data = json!({"content": article(about)});
            json!({"target_system": "content_redundancy", "endpoint": "/api/v1/analyze", "method": "POST", "data": data})
        },
        task: None,
        cache_hit: Some("/response/data/cache_hit"),
    },
    Service {
        name: "content_redundancy",
        path: "/api/v1/analyze",
        // Another threshold than it has for what is passed on, so that neither finds what the other was told.
        body: |about| json!({"content": article(about), "threshold": 0.7}),
        task: None,
        cache_hit: Some("/data/cache_hit"),
    },
    Service {
        name: "bul",
        path: "/query",
        body: |about| json!({"query": about, "business_area": "marketing"}),
        task: Some(["/tasks/", "/status"]),
        cache_hit: Some("/result/cache_hit"),
    },
    Service {
        name: "gamma_app",
        path: "/api/v1/content/generate",
        body: |about| json!({"content_type": "blog_post", "topic": about, "length": "short"}),
        task: None,
        cache_hit: Some("/cache_hit"),
    },
    Service {
        name: "business_agents",
        path: "/business-agents/agents/marketing_001/capabilities/campaign_planning/execute",
        body: |about| json!({"inputs": {"product": about, "target_audience": "offices"}}),
        task: None,
        cache_hit: Some("/cache_hit"),
    },
    Service {
        name: "export_ia",
        path: "/api/v1/export",
        body: |about| {
            let section = json!({"heading": "Product", "content": article(about)});
            json!({"content": {"title": about, "sections": [section]}, "format": "html"})
        },
        task: Some(["/api/v1/export/", "/status"]),
        cache_hit: None,
    },
];

impl Service {
    /// What a client asks who wants to know about something.
    pub(crate) fn errand(&self, about: &str) -> Errand {
        Errand {
            path: self.path.to_owned(),
            body: Some((self.body)(about)),
        }
    }

    /// Reads a good answer.
    pub(crate) fn read(&self, answer: &Value) -> Said {
        let text = |name: &str| answer.get(name).and_then(Value::as_str);
        if let Some([before, after]) = self.task {
            match (text("status"), text("task_id")) {
                (Some("completed"), _) => {}
                (Some("queued" | "pending" | "processing"), Some(id)) => {
                    return Said::Open(Errand {
                        path: format!("{before}{id}{after}"),
                        body: None,
                    });
                }
                (status, _) => {
                    return Said::Odd(format!("a task is {}", status.unwrap_or("nothing")));
                }
            }
        }
        let Some(place) = self.cache_hit else {
            return Said::Done(None);
        };
        match answer.pointer(place).and_then(Value::as_bool) {
            Some(found) => Said::Done(Some(found)),
            None => Said::Odd("a response had no cache information".to_owned()),
        }
    }
}

/// Some sentences about something.
fn article(about: &str) -> String {
    format!(
        "{about} We have it in every shop and keep it in a cool place. It is made by hand, in small numbers, by people who know how. \
         {about} Whoever buys it once comes back for more, and tells others. It lasts for a year and costs less than dinner for two."
    )
}
