# Integration System: a gateway to all other services. See docs/services.md for the format.
name: integration_system
title: {en: Integration System, es: Sistema de Integración}
summary:
  en: "Lists the services and their health, and forwards requests to them."
  es: Dice qué servicios hay y cómo están, y les pasa las peticiones.

settings:
  port: 8000

# `/api/v1/kv-cache/*` is served here too, and `/api/v1/webhooks` covers the tasks of all mounted services.
kv_cache: true
webhooks: true
prefixes: [/api/v1/gateway]
mounts:
  - {prefix: /api/v1/content-redundancy, service: content_redundancy}
  - {prefix: /api/v1/bul, service: bul}
  - {prefix: /api/v1/gamma, service: gamma_app}
  - {prefix: /api/v1/business-agents, service: business_agents}
  - {prefix: /api/v1/export-ia, service: export_ia}

routes:
  - route: POST /route
    summary: {en: Forwards a request to a system., es: Pasa una petición a un sistema.}
    body:
      target_system: {required: true, minLength: 1, maxLength: 63, example: gamma_app}
      endpoint: {required: true, minLength: 1, maxLength: 2000, example: /api/v1/content/types}
      method: {enum: [GET, POST, PUT, PATCH, DELETE], default: GET}
      data: {type: object}
      headers:
        type: object
        description:
          en: Accepted but ignored. The caller's own headers determine language and caching.
          es: Se aceptan y no hacen falta. Las cabeceras de quien llama deciden el idioma y la caché.
    action: route
    with:
      system: "{{ request.target_system }}"
      endpoint: "{{ request.endpoint }}"
      method: "{{ request.method }}"
      data: "{{ request.data }}"
    answer:
      request_id: "{{ id }}"
      target_system: "{{ request.target_system }}"
      endpoint: "{{ request.endpoint }}"
      method: "{{ request.method }}"
      status_code: "{{ result.status_code }}"
      response: "{{ result.response }}"
      processing_time: "{{ result.processing_time }}"
      timestamp: "{{ now }}"

  - route: POST /systems/route
    summary: {en: Calls an operation of a system., es: Pide a un sistema una de sus operaciones.}
    body:
      source_system: {required: true, minLength: 1, maxLength: 63, example: bul}
      target_system: {required: true, minLength: 1, maxLength: 63, example: gamma_app}
      operation: {required: true, minLength: 1, maxLength: 255, example: content_types}
      data: {type: object, required: true}
    keep:
      name: "request/{{ id }}"
      ttl: 24h
      value:
        id: "{{ id }}"
        source_system: "{{ request.source_system }}"
        target_system: "{{ request.target_system }}"
        operation: "{{ request.operation }}"
        data: "{{ request.data }}"
        status: "{{ result.status }}"
        result: "{{ result.response if result.ok else none }}"
        error: "{{ result.error }}"
        created_at: "{{ now }}"
    action: operate
    with:
      source: "{{ request.source_system }}"
      system: "{{ request.target_system }}"
      operation: "{{ request.operation }}"
      data: "{{ request.data }}"
    answer:
      request_id: "{{ id }}"
      source_system: "{{ request.source_system }}"
      target_system: "{{ request.target_system }}"
      operation: "{{ request.operation }}"
      status: "{{ result.status }}"
      result: "{{ result.response if result.ok else none }}"
      error: "{{ result.error }}"
      created_at: "{{ now }}"

  - route: GET /systems
    summary: {en: All systems and their health., es: Todos los sistemas y cómo están.}
    action: systems
    answer:
      systems: "{{ result.systems }}"
      total_systems: "{{ result.total }}"
      healthy_systems: "{{ result.healthy }}"
      offline_systems: "{{ result.offline }}"

  - route: GET /systems/{system_name}
    summary: {en: One system and its operations., es: Un sistema y sus operaciones.}
    query: {system_name: {required: true, minLength: 1, maxLength: 63, example: gamma_app}}
    action: systems
    with: {system: "{{ request.system_name }}"}
    answer:
      name: "{{ result.system.name }}"
      type: "{{ result.system.type }}"
      status: "{{ result.system.status }}"
      endpoint: "{{ result.system.endpoint }}"
      description: "{{ result.system.description }}"
      version: "{{ result.system.version }}"
      capabilities: "{{ result.system.capabilities }}"
      operations: "{{ result.operations[request.system_name] }}"
      last_check: "{{ now }}"
      response_time: "{{ result.system.response_time }}"
      error_message: "{{ result.system.error_message }}"

  - route: POST /systems/{system_name}/health-check
    summary: {en: Checks the health of a system., es: Mira cómo está un sistema.}
    query: {system_name: {required: true, minLength: 1, maxLength: 63, example: gamma_app}}
    action: systems
    with: {system: "{{ request.system_name }}"}
    answer:
      system: "{{ request.system_name }}"
      status: "{{ result.system.status }}"
      response_time: "{{ result.system.response_time }}"
      error_message: "{{ result.system.error_message }}"
      last_check: "{{ now }}"

  - route: POST /systems/health-check-all
    summary: {en: Checks the health of all systems., es: Mira cómo están todos los sistemas.}
    action: systems
    answer:
      message: "{{ {'es': 'Comprobaciones hechas', 'en': 'Health checks completed'}[language] }}"
      results: "{{ result.systems }}"
      timestamp: "{{ now }}"

  - route: GET /operations
    summary: {en: The operations of each system., es: Lo que se puede pedir a cada sistema.}
    action: systems
    answer: "{{ result.operations }}"

  - route: GET /requests
    summary: {en: The latest requests that this node forwarded., es: Las últimas peticiones que este nodo ha pasado.}
    query:
      source_system: {minLength: 1, maxLength: 63}
      target_system: {minLength: 1, maxLength: 63}
      status: {enum: [completed, failed]}
    action: passages
    with:
      source: "{{ request.source_system }}"
      target: "{{ request.target_system }}"
      status: "{{ request.status }}"
    answer: "{{ result.requests }}"

  - route: GET /requests/{request_id}
    summary: {en: "The result of a request between systems, whichever node forwarded it.", es: "Lo que resultó de una petición entre sistemas, la pasara el nodo que la pasara."}
    find: "request/{{ request.request_id }}"
    action: recall
    with: {system: "{{ found.target_system }}", data: "{{ found }}"}
    answer: "{{ result.data }}"

  - route: GET /statistics
    summary: {en: Totals of the requests that this node has forwarded since it started., es: Sumas de lo que este nodo ha pasado desde que arrancó.}
    action: passages
    answer:
      total_requests: "{{ result.total_requests }}"
      successful_requests: "{{ result.total_requests - result.failed_requests }}"
      failed_requests: "{{ result.failed_requests }}"
      average_processing_time: "{{ result.mean_seconds }}"
      requests_by_system: "{{ result.requests_by_system }}"
