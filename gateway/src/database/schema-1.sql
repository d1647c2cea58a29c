-- `run` identifies one process of a node, from its start to its end.
CREATE TABLE ultrakv_usage_by_run (
    hour timestamptz NOT NULL,
    service text NOT NULL,
    run uuid NOT NULL,
    node text NOT NULL,
    requests bigint NOT NULL,
    errors bigint NOT NULL,
    response_hits bigint NOT NULL,
    prefix_hits bigint NOT NULL,
    tokens_reused bigint NOT NULL,
    tokens_computed bigint NOT NULL,
    tokens_generated bigint NOT NULL,
    route_requests bigint NOT NULL,
    PRIMARY KEY (hour, service, run)
);

CREATE VIEW ultrakv_usage AS
SELECT hour, service, sum(requests) AS requests, sum(errors) AS errors, sum(response_hits) AS response_hits,
    sum(prefix_hits) AS prefix_hits, sum(tokens_reused) AS tokens_reused, sum(tokens_computed) AS tokens_computed,
    sum(tokens_generated) AS tokens_generated, sum(route_requests) AS route_requests
FROM ultrakv_usage_by_run
GROUP BY hour, service;

CREATE TABLE ultrakv_audit (
    run uuid NOT NULL,
    number bigint NOT NULL,
    node text NOT NULL,
    at timestamptz NOT NULL,
    outcome text NOT NULL,
    code text,
    who text,
    service text,
    address text,
    listener text NOT NULL,
    method text NOT NULL,
    route text NOT NULL,
    status integer NOT NULL,
    request_id text NOT NULL,
    PRIMARY KEY (run, number)
);

CREATE INDEX ON ultrakv_audit (at);
