# Export IA: exports documents in ten file formats. See docs/services.md for the format.
name: export_ia
title: {en: Export IA, es: Export IA}
summary:
  en: "Exports documents as HTML, Markdown, DOCX, PPTX, XLSX, PDF, RTF, text, JSON and XML, and rates their quality."
  es: Hace archivos HTML, Markdown, DOCX, PPTX, XLSX, PDF, RTF, texto, JSON y XML de documentos, y dice qué tal están.

settings:
  port: 8005
  requests_concurrent_max: 128

webhooks: true
prefixes: [/api/v1, ""]

routes:
  - route: POST /export
    also: [/exports/generate, /export/document]
    summary: {en: Starts a task that exports a document as a file., es: Encarga un archivo de un documento.}
    body: &order
      content:
        type: object
        required: true
        properties:
          title: {required: true, minLength: 1, maxLength: 300, example: Informe trimestral}
          sections:
            type: array
            required: true
            minItems: 1
            maxItems: 500
            items:
              type: object
              properties:
                heading: {maxLength: 300, default: ""}
                content:
                  maxLength: 1000000
                  default: ""
                  description: {en: Markdown., es: Markdown.}
                  example: Las ventas crecen un **4 %**.
      format: {enum: [pdf, docx, html, markdown, rtf, txt, json, xml, pptx, xlsx, png, jpg], notBuilt: [png, jpg], default: pdf}
      document_type: &type
        enum: [business_plan, report, proposal, presentation, manual, contract, letter, memo, newsletter, catalog]
      template:
        maxLength: 100
        example: outline
        description:
          en: "`outline` gives untitled sections the headings that `GET /templates/{document_type}` lists; other values have no effect. The response's `template` names the one used."
          es: "`outline` da a las secciones sin encabezado los que enumera `GET /templates/{document_type}`; cualquier otra no cambia nada. El `template` de la respuesta es la que se usó."
      custom_styles:
        type: object
        example: {primary_color: "#1a5fb4"}
        description:
          en: "`primary_color` is the colour of headings and overrides the one in `branding`. Other keys have no effect and are listed in the response's `ignored_styles`."
          es: "`primary_color` es el color de los encabezados, y prevalece sobre el de `branding`. Cualquier otro no cambia nada, y la respuesta lo enumera en `ignored_styles`."
      quality_level:
        enum: [basic, standard, professional, premium, enterprise]
        default: standard
        description:
          en: "The minimum quality score (0, 0.5, 0.65, 0.8, 0.9). A document below it is still exported, with warnings."
          es: "Lo que el documento debe puntuar al menos (0, 0,5, 0,65, 0,8, 0,9). Por debajo se hace el archivo, con avisos."
      metadata:
        type: object
        properties:
          author: {maxLength: 1000, default: ""}
          subject: {maxLength: 1000, default: ""}
          keywords: {maxLength: 1000, default: ""}
      branding:
        type: object
        properties:
          company: {maxLength: 64, default: ""}
          primary_color: {maxLength: 7, default: "", example: "#1a5fb4"}
          footer: {maxLength: 300, default: ""}
      output_options:
        type: object
        properties:
          language: {maxLength: 35, example: es}
    action: export
    with:
      format: "{{ request.format }}"
      quality_level: "{{ request.quality_level }}"
      words: &words {queued: pending, running: processing}
      document: &document
        title: "{{ request.content.title }}"
        sections: "{{ request.content.sections }}"
        document_type: "{{ request.document_type }}"
        metadata: "{{ request.metadata or {} }}"
        branding:
          company: "{{ request.branding.company if request.branding else '' }}"
          footer: "{{ request.branding.footer if request.branding else '' }}"
          primary_color: "{{ ((request.custom_styles or {}).primary_color or (request.branding or {}).primary_color or '') | string }}"
        language: "{{ request.output_options.language if request.output_options else none }}"
      template: "{{ language if request.template == 'outline' else none }}"
      templates: &outlines
        en:
          business_plan: [Summary, Market, Offer, Organisation, Finances, Risks]
          report: [Summary, Findings, Analysis, Recommendations]
          proposal: [Summary, Needs, Proposal, Price and terms, Next steps]
          presentation: [Opening, Main points, Evidence, Close]
          manual: [Purpose, Before you begin, Steps, When something goes wrong]
          contract: [Parties, Subject, Duties, Price, Term and end, Law and forum]
          letter: [Greeting, Matter, Close]
          memo: [To and from, Matter, Details, What is to be done]
          newsletter: [Headline, News, Dates, Contact]
          catalog: [Introduction, Products, Prices, How to order]
        es:
          business_plan: [Resumen, Mercado, Oferta, Organización, Finanzas, Riesgos]
          report: [Resumen, Resultados, Análisis, Recomendaciones]
          proposal: [Resumen, Necesidades, Propuesta, Precio y condiciones, Próximos pasos]
          presentation: [Apertura, Ideas principales, Pruebas, Cierre]
          manual: [Finalidad, Antes de empezar, Pasos, Cuando algo va mal]
          contract: [Partes, Objeto, Obligaciones, Precio, Duración y fin, Ley y fuero]
          letter: [Saludo, Asunto, Despedida]
          memo: [De y para, Asunto, Detalles, Lo que hay que hacer]
          newsletter: [Titular, Noticias, Fechas, Contacto]
          catalog: [Introducción, Productos, Precios, Cómo pedir]
    status: 202
    answer:
      task_id: "{{ result.task_id }}"
      status: "{{ result.status }}"
      message: "{{ {'es': 'El archivo está encargado', 'en': 'The file is queued'}[language] }}"
      format: "{{ request.format }}"
      template: "{{ request.template if result.template else none }}"
      ignored_styles: "{{ (request.custom_styles or {}) | list | reject('equalto', 'primary_color') | list }}"
      created_at: "{{ result.created_at }}"

  - route: GET /export/{task_id}/status
    summary: {en: The progress of an export., es: Cómo va un archivo.}
    action: task
    with: {do: read, id: "{{ request.task_id }}", words: *words}
    answer:
      task_id: "{{ result.task_id }}"
      status: "{{ result.status }}"
      progress: "{{ result.progress }}"
      created_at: "{{ result.created_at }}"
      started_at: "{{ result.started_at }}"
      completed_at: "{{ result.completed_at }}"
      file_path: "{{ prefix ~ '/export/' ~ result.task_id ~ '/download' if result.file_name else none }}"
      file_name: "{{ result.file_name }}"
      file_size: "{{ result.file_size }}"
      quality_score: "{{ result.result.quality_score if result.result else none }}"
      quality_measures: >-
        {{ {'es': 'Estructura, extensión, repetición, accesibilidad y metadatos, de 0 a 1; no los hechos. `/validate` los detalla.',
        'en': 'Structure, length, repetition, accessibility and metadata, from 0 to 1; not facts. `/validate` has the details.'}[language] }}
      processing_time: "{{ result.processing_time }}"
      error: "{{ result.error }}"
      warnings: "{{ result.warnings }}"

  - route: GET /export/{task_id}/download
    summary: {en: The exported file., es: El archivo.}
    action: task
    with: {do: download, id: "{{ request.task_id }}"}

  - route: DELETE /export/{task_id}
    summary: {en: "Cancels an unfinished export, or deletes a finished one.", es: Cancela una exportación que no ha terminado; borra una que sí.}
    action: task
    with: {do: end, id: "{{ request.task_id }}", words: *words}
    answer:
      task_id: "{{ result.task_id }}"
      status: "{{ result.status }}"
      message: "{{ {'es': 'Exportación cancelada' if result.was_open else 'Exportación borrada', 'en': 'Export cancelled' if result.was_open else 'Export deleted'}[language] }}"

  - route: POST /validate
    summary: {en: "Rates a document, suggests improvements and lists what its export would lose.", es: "Dice qué tal está un documento, qué lo mejoraría y qué perdería al exportarse."}
    body: *order
    action: validate
    with: {document: *document, format: "{{ request.format }}"}

  - route: GET /formats
    summary: {en: The supported formats., es: Los formatos que hay.}
    action: reply
    answer:
      formats:
        - {name: pdf, extension: pdf, media_type: application/pdf}
        - {name: docx, extension: docx, media_type: application/vnd.openxmlformats-officedocument.wordprocessingml.document}
        - {name: html, extension: html, media_type: text/html}
        - {name: markdown, extension: md, media_type: text/markdown}
        - {name: rtf, extension: rtf, media_type: application/rtf}
        - {name: txt, extension: txt, media_type: text/plain}
        - {name: json, extension: json, media_type: application/json}
        - {name: xml, extension: xml, media_type: application/xml}
        - {name: pptx, extension: pptx, media_type: application/vnd.openxmlformats-officedocument.presentationml.presentation}
        - {name: xlsx, extension: xlsx, media_type: application/vnd.openxmlformats-officedocument.spreadsheetml.sheet}

  - route: GET /templates/{document_type}
    summary: {en: The sections that a type of document usually has., es: Las secciones que suele tener un tipo de documento.}
    query:
      document_type: *type
    action: reply
    with: {data: *outlines}
    answer:
      document_type: "{{ request.document_type }}"
      templates:
        - name: outline
          sections: "{{ result.data[language][request.document_type] }}"

  - route: GET /statistics
    summary: {en: Statistics of all exports., es: Lo que han dado de sí todas las exportaciones.}
    action: task
    with: {do: totals}
    answer:
      total_exports: "{{ result.total_tasks }}"
      completed_exports: "{{ result.completed_tasks }}"
      failed_exports: "{{ result.failed_tasks }}"
      cancelled_exports: "{{ result.cancelled_tasks }}"
      open_exports: "{{ result.open_tasks }}"
      average_processing_time: "{{ result.average_processing_time }}"
      success_rate: "{{ result.success_rate }}"
