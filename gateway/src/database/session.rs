//! One connection to the database: migrations, and the statements that write.

use tokio_postgres::Client;
use tokio_postgres::types::ToSql;
use tokio_util::task::AbortOnDropHandle;

use super::target::Target;
use super::usage::Row;
use super::{DatabaseError, tls};

/// The SQL migrations, in order: schema version N results from the first N. A released migration is never edited.
const MIGRATIONS: &[&str] = &[include_str!("schema-1.sql")];

/// The SQL that begins a transaction. Server-side timeouts release the locks of a node that has given up, and `READ COMMITTED` keeps the
/// snapshot from predating the migration lock, whatever the default isolation is.
const BEGIN: &str = "
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL statement_timeout = '8s';
SET LOCAL idle_in_transaction_session_timeout = '8s';
SET LOCAL client_min_messages = warning";

/// The SQL that takes the migration advisory lock (its key is `ultrakv` in ASCII) and creates the migrations table if it is missing.
/// `IF NOT EXISTS` would need the right to create tables even when the schema is current.
const LOCK_SCHEMA: &str = "
SELECT pg_advisory_xact_lock(x'756c7472616b76'::bigint);
DO $$ BEGIN IF to_regclass('ultrakv_migrations') IS NULL THEN
    CREATE TABLE ultrakv_migrations (version integer PRIMARY KEY, applied timestamptz NOT NULL DEFAULT now());
END IF; END $$";

const SELECT_VERSION: &str = "SELECT coalesce(max(version), 0) FROM ultrakv_migrations";

const INSERT_USAGE: &str = "
INSERT INTO ultrakv_usage_by_run (hour, service, run, node, requests, errors, response_hits, prefix_hits,
    tokens_reused, tokens_computed, tokens_generated, route_requests)
SELECT to_timestamp(hour), service, $1::text::uuid, $2::text, counts[1], counts[2], counts[3], counts[4],
    counts[5], counts[6], counts[7], counts[8]
FROM jsonb_to_recordset($3::text::jsonb) AS totals (hour bigint, service text, counts bigint[])
ON CONFLICT (hour, service, run) DO UPDATE SET requests = excluded.requests, errors = excluded.errors,
    response_hits = excluded.response_hits, prefix_hits = excluded.prefix_hits, tokens_reused = excluded.tokens_reused,
    tokens_computed = excluded.tokens_computed, tokens_generated = excluded.tokens_generated,
    route_requests = excluded.route_requests
WHERE excluded.requests + excluded.route_requests > ultrakv_usage_by_run.requests + ultrakv_usage_by_run.route_requests";

const INSERT_AUDIT: &str = r#"
INSERT INTO ultrakv_audit (run, number, node, at, outcome, code, who, service, address, listener, method, route, status, request_id)
SELECT $1::text::uuid, $3::bigint + place, $2::text, to_timestamp(at_unix_ms / 1000.0), outcome, code, who, service, "from",
    door, method, route, status, request_id
FROM unnest($4::text[]) WITH ORDINALITY AS lines (line, place),
    jsonb_to_record(line::jsonb) AS fields (at_unix_ms bigint, outcome text, code text, who text, service text, "from" text,
        door text, method text, route text, status integer, request_id text)
ON CONFLICT DO NOTHING"#;

/// The SQLSTATE class of values that cannot be stored, such as a character that the database's encoding lacks.
const DATA_EXCEPTION: &str = "22";

/// The node and the run that wrote a row.
pub(super) struct Source {
    pub(super) node: String,
    /// The UUID of the node's run, new for each start of the node.
    pub(super) run: String,
}

/// A connection to a database whose schema is current. Dropping it closes the connection.
pub(super) struct Session {
    client: Client,
    _connection: AbortOnDropHandle<Result<(), tokio_postgres::Error>>,
}

impl Session {
    pub(super) async fn open(target: &Target) -> Result<Self, DatabaseError> {
        let trust = target.trust.clone();
        let connector = tokio::task::spawn_blocking(move || tls::connector(&trust)).await;
        let connector = connector.map_err(|error| DatabaseError::Tls(error.to_string()))??;
        let (client, connection) = target.config.connect(connector).await?;
        let session = Self {
            client,
            _connection: AbortOnDropHandle::new(tokio::spawn(connection)),
        };
        session.migrate().await?;
        Ok(session)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.client.is_closed()
    }

    async fn migrate(&self) -> Result<(), DatabaseError> {
        let client = &self.client;
        client.batch_execute(BEGIN).await?;
        client.batch_execute(LOCK_SCHEMA).await?;
        let row = client.query_one(SELECT_VERSION, &[]).await?;
        let found: i32 = row.try_get(0_usize)?;
        let applied = usize::try_from(found).unwrap_or(0);
        let supported = MIGRATIONS.len();
        if applied > supported {
            return Err(DatabaseError::Newer { found, supported });
        }
        for (version, migration) in (1_u32..).zip(MIGRATIONS).skip(applied) {
            let sql = format!("{migration}\nINSERT INTO ultrakv_migrations VALUES ({version})");
            client.batch_execute(&sql).await?;
        }
        Ok(client.batch_execute("COMMIT").await?)
    }

    /// Upserts hourly usage totals. An existing row is replaced only by one that counts more requests.
    pub(super) async fn write_usage(
        &self,
        source: &Source,
        rows: &[Row],
    ) -> Result<(), tokio_postgres::Error> {
        let rows = serde_json::json!(rows).to_string();
        let parameters: [&(dyn ToSql + Sync); 3] = [&source.run, &source.node, &rows];
        self.execute(INSERT_USAGE, &parameters).await
    }

    /// Stores JSON records under the numbers that follow `before`. False if the database can never store them.
    pub(super) async fn write_audit(
        &self,
        source: &Source,
        before: i64,
        records: &[String],
    ) -> Result<bool, tokio_postgres::Error> {
        let records: Vec<String> = records.iter().map(|json| without_nul(json)).collect();
        let parameters: [&(dyn ToSql + Sync); 4] = [&source.run, &source.node, &before, &records];
        let Err(error) = self.execute(INSERT_AUDIT, &parameters).await else {
            return Ok(true);
        };
        let state = error.code().map(|state| state.code().to_owned());
        let Some(state) = state.filter(|state| state.starts_with(DATA_EXCEPTION)) else {
            return Err(error);
        };
        tracing::error!(code = "database_records_lost", %state, "the database rejected audit records; is its encoding UTF8?");
        self.client.batch_execute("ROLLBACK").await?;
        Ok(false)
    }

    async fn execute(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<(), tokio_postgres::Error> {
        self.client.batch_execute(BEGIN).await?;
        self.client.execute(statement, parameters).await?;
        self.client.batch_execute("COMMIT").await
    }
}

/// JSON with U+FFFD in place of NUL, which PostgreSQL's text cannot hold.
fn without_nul(json: &str) -> String {
    // An escaped backslash starts no escape.
    let parts = json.split(r"\\");
    let parts: Vec<String> = parts.map(|it| it.replace(r"\u0000", r"\ufffd")).collect();
    parts.join(r"\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nul_is_replaced() {
        let json = serde_json::json!("a\0 \\u0000 \\\0").to_string();
        let text: String = serde_json::from_str(&without_nul(&json)).expect("JSON");
        assert_eq!(text, "a\u{fffd} \\u0000 \\\u{fffd}");
    }
}
