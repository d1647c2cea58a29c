# Sends the nodes' logs from Docker's log files to Elasticsearch. The nodes need `log.format: ecs`.
filebeat.inputs:
  - type: filestream
    id: ultrakv
    paths: [/var/lib/docker/containers/*/*-json.log]
    parsers:
      - container: {stream: stderr, format: docker}
      - ndjson: {target: "", overwrite_keys: true, expand_keys: true, ignore_decoding_error: true}

processors:
  # The folder holds the logs of every container on the host.
  - drop_event:
      when.not.equals.service.name: ultrakv
  # docker-compose.yml tags each line with its container's name.
  - rename:
      fields: [{from: docker.attrs.tag, to: container.name}]
      ignore_missing: true

output.elasticsearch:
  hosts: ["http://elasticsearch:9200"]
