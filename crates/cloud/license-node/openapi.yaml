openapi: 3.1.0
info:
  title: License Node
  version: "1"
  description: |
    The API of Leasehold's License Node, for the vendor's CRM and billing systems. docs/vendor/api.md is its guide.

    `x-roles` lists the roles that may use an operation. Without it, each role may. A body has at most 256 KiB, and a token may send
    3,000 requests a minute to each server. Unknown fields and parameters are errors. Later versions may add fields to answers.
servers: [{ url: /api/v1 }]
security: [{ token: [] }]

paths:
  /customers:
    get:
      operationId: listCustomers
      summary: Lists customers, or finds one by its exact name or external id
      parameters:
        - { $ref: "#/components/parameters/After" }
        - { $ref: "#/components/parameters/Limit" }
        - { name: name, in: query, schema: { $ref: "#/components/schemas/Text" } }
        - { name: external_id, in: query, schema: { $ref: "#/components/schemas/Text" } }
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/CustomerPage" } } } }
        default: { $ref: "#/components/responses/Error" }
    post:
      operationId: addCustomer
      summary: Adds a customer
      description: A name or an external id that is in use gets 409.
      x-roles: [sales]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/NewCustomer" } } } }
      responses:
        "201": { description: The customer, content: { application/json: { schema: { $ref: "#/components/schemas/Customer" } } } }
        default: { $ref: "#/components/responses/Error" }
  /customers/{customer_id}:
    parameters: [{ name: customer_id, in: path, required: true, schema: { type: integer, format: int64 }, example: 1 }]
    get:
      operationId: getCustomer
      summary: Shows a customer
      responses:
        "200": { description: The customer, content: { application/json: { schema: { $ref: "#/components/schemas/Customer" } } } }
        default: { $ref: "#/components/responses/Error" }
    patch:
      operationId: changeCustomer
      summary: Renames a customer, or changes its contact or external id
      description: Missing fields stay as they are. Clusters show a new name after the next order.
      x-roles: [sales]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/CustomerChange" } } } }
      responses:
        "200": { description: The customer, content: { application/json: { schema: { $ref: "#/components/schemas/Customer" } } } }
        default: { $ref: "#/components/responses/Error" }
  /installations:
    get:
      operationId: listInstallations
      summary: Lists installations
      parameters:
        - { $ref: "#/components/parameters/After" }
        - { $ref: "#/components/parameters/Limit" }
        - { $ref: "#/components/parameters/OfCustomer" }
        - { name: legacy, in: query, description: "If true, only those that have not migrated", schema: { type: boolean } }
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/InstallationPage" } } } }
        default: { $ref: "#/components/responses/Error" }
    post:
      operationId: addInstallation
      summary: Adds an installation, which a customer runs as one cluster
      description: A name that this customer uses already gets 409.
      x-roles: [sales]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/NewInstallation" } } } }
      responses:
        "201": { description: The installation, content: { application/json: { schema: { $ref: "#/components/schemas/Installation" } } } }
        default: { $ref: "#/components/responses/Error" }
  /installations/{installation}:
    parameters: [{ $ref: "#/components/parameters/Installation" }]
    get:
      operationId: getInstallation
      summary: Shows an installation with its problems, sets, clusters, codes and recent events
      responses:
        "200": { description: The installation, content: { application/json: { schema: { $ref: "#/components/schemas/Overview" } } } }
        default: { $ref: "#/components/responses/Error" }
    patch:
      operationId: changeInstallation
      summary: Moves an installation to another customer, or renames it
      description: Missing fields stay as they are. Closed statements, and each customer's part of them, don't change.
      x-roles: [sales]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/InstallationChange" } } } }
      responses:
        "200": { description: The installation, content: { application/json: { schema: { $ref: "#/components/schemas/Installation" } } } }
        default: { $ref: "#/components/responses/Error" }
  /installations/{installation}/codes:
    parameters: [{ $ref: "#/components/parameters/Installation" }]
    post:
      operationId: makeCode
      summary: Makes an activation code, and voids the earlier one of its kind
      x-roles: [sales, support]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/NewCode" } } } }
      responses:
        "201": { description: The only copy of the code, content: { application/json: { schema: { $ref: "#/components/schemas/Code" } } } }
        default: { $ref: "#/components/responses/Error" }
  /installations/{installation}/order-previews:
    parameters: [{ $ref: "#/components/parameters/Installation" }]
    post:
      operationId: previewOrder
      summary: Shows what an order would do, and changes nothing
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/NewOrder" } } } }
      responses:
        "200": { description: The preview, content: { application/json: { schema: { $ref: "#/components/schemas/OrderPreview" } } } }
        default: { $ref: "#/components/responses/Error" }
  /installations/{installation}/orders:
    parameters: [{ $ref: "#/components/parameters/Installation" }]
    get:
      operationId: listOrders
      summary: Lists the orders of an installation, the oldest first
      parameters: [{ $ref: "#/components/parameters/After" }, { $ref: "#/components/parameters/Limit" }]
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/OrderPage" } } } }
        default: { $ref: "#/components/responses/Error" }
    post:
      operationId: placeOrder
      summary: Places an order
      description: A retry with the same reference and content gets the first answer, and changes nothing. Other content gets 409.
      x-roles: [sales]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/NewOrder" } } } }
      responses:
        "201":
          description: The order is placed
          headers:
            Idempotent-Replayed: { description: The order was placed before, schema: { type: string, enum: ["true"] } }
          content: { application/json: { schema: { $ref: "#/components/schemas/PlacedOrder" } } }
        default: { $ref: "#/components/responses/Error" }
  /clusters:
    get:
      operationId: listClusters
      summary: Lists enrolled and retired clusters
      parameters:
        - { $ref: "#/components/parameters/AfterCluster" }
        - { $ref: "#/components/parameters/Limit" }
        - { $ref: "#/components/parameters/OfCustomer" }
        - { $ref: "#/components/parameters/OfInstallation" }
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/ClusterPage" } } } }
        default: { $ref: "#/components/responses/Error" }
  /clusters/{cluster}:
    parameters: [{ $ref: "#/components/parameters/Cluster" }]
    get:
      operationId: getCluster
      summary: Shows a cluster, with the use of its backup sets
      responses:
        "200": { description: The cluster, content: { application/json: { schema: { $ref: "#/components/schemas/Cluster" } } } }
        default: { $ref: "#/components/responses/Error" }
  /clusters/{cluster}/retire:
    parameters: [{ $ref: "#/components/parameters/Cluster" }]
    post:
      operationId: retireCluster
      summary: Retires a cluster, which stops granting when its days without contact are over
      x-roles: [support]
      responses:
        "200": { description: The cluster, content: { application/json: { schema: { $ref: "#/components/schemas/Cluster" } } } }
        default: { $ref: "#/components/responses/Error" }
  /clusters/{cluster}/reconcile:
    parameters: [{ $ref: "#/components/parameters/Cluster" }]
    post:
      operationId: reconcileCluster
      summary: Clears the flags of a cluster
      description: If it has the flag `set back`, enter the missing orders first. The cluster gets what is ordered here.
      x-roles: [support]
      responses:
        "200": { description: The cluster, content: { application/json: { schema: { $ref: "#/components/schemas/Cluster" } } } }
        default: { $ref: "#/components/responses/Error" }
  /usage:
    get:
      operationId: listUsage
      summary: Lists each cluster's totals since its creation, or its days of one month
      description: A page ends after 100 clusters, or after the cluster with which it reaches 1,000 rows.
      parameters:
        - { $ref: "#/components/parameters/AfterCluster" }
        - { $ref: "#/components/parameters/Limit" }
        - { $ref: "#/components/parameters/OfCustomer" }
        - { $ref: "#/components/parameters/OfInstallation" }
        - { name: month, in: query, schema: { $ref: "#/components/schemas/Month" } }
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/UsagePage" } } } }
        default: { $ref: "#/components/responses/Error" }
  /statements:
    get:
      operationId: listStatements
      summary: Lists the closed months
      parameters: [{ name: after, in: query, schema: { $ref: "#/components/schemas/Month" } }, { $ref: "#/components/parameters/Limit" }]
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/StatementPage" } } } }
        default: { $ref: "#/components/responses/Error" }
    post:
      operationId: closeMonth
      summary: Closes a month for good
      description: A month gets 409 if it is closed, has not ended (UTC), or doesn't follow the newest statement.
      x-roles: [billing]
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/NewStatement" } } } }
      responses:
        "201": { description: The statement, content: { application/json: { schema: { $ref: "#/components/schemas/Statement" } } } }
        default: { $ref: "#/components/responses/Error" }
  /statements/{month}:
    parameters: [{ $ref: "#/components/parameters/Month" }]
    get:
      operationId: getStatement
      summary: Shows the statement of a closed month
      parameters: [{ $ref: "#/components/parameters/OfCustomer" }]
      responses:
        "200": { description: The statement, content: { application/json: { schema: { $ref: "#/components/schemas/Statement" } } } }
        default: { $ref: "#/components/responses/Error" }
  /statements/{month}/csv:
    parameters: [{ $ref: "#/components/parameters/Month" }]
    get:
      operationId: getStatementCsv
      summary: Shows the statement of a closed month as CSV
      parameters:
        - { $ref: "#/components/parameters/OfCustomer" }
        - { name: by_set, in: query, description: "If true, the rows of `sets`", schema: { type: boolean } }
      responses:
        "200": { description: UTF-8 with a byte order mark, content: { text/csv: { schema: { type: string } } } }
        default: { $ref: "#/components/responses/Error" }
  /statements/{month}/preview:
    parameters: [{ $ref: "#/components/parameters/Month" }]
    get:
      operationId: previewStatement
      summary: Shows the statement that closing the month would give now
      responses:
        "200": { description: The preview, content: { application/json: { schema: { $ref: "#/components/schemas/Statement" } } } }
        default: { $ref: "#/components/responses/Error" }
  /events:
    get:
      operationId: listEvents
      summary: Lists events, the oldest first
      description: To follow the feed, give the `number` of the last event that you have as `after`.
      parameters:
        - { $ref: "#/components/parameters/After" }
        - { $ref: "#/components/parameters/Limit" }
        - { $ref: "#/components/parameters/OfInstallation" }
        - { name: notices, in: query, description: "If true, only events on which you must act", schema: { type: boolean } }
      responses:
        "200": { description: A page, content: { application/json: { schema: { $ref: "#/components/schemas/EventPage" } } } }
        default: { $ref: "#/components/responses/Error" }

components:
  securitySchemes:
    token: { type: http, scheme: bearer, description: From `license-node token add` }

  parameters:
    After: { name: after, in: query, description: The `next` of the page before, schema: { type: integer, format: int64 } }
    AfterCluster: { name: after, in: query, description: The `next` of the page before, schema: { $ref: "#/components/schemas/ClusterId" } }
    Limit: { name: limit, in: query, schema: { type: integer, minimum: 1, maximum: 500, default: 100 } }
    OfCustomer: { name: customer_id, in: query, schema: { type: integer, format: int64 } }
    OfInstallation: { name: installation, in: query, schema: { type: integer, format: int64 } }
    Installation: { name: installation, in: path, required: true, schema: { type: integer, format: int64 }, example: 1 }
    Cluster: { name: cluster, in: path, required: true, schema: { $ref: "#/components/schemas/ClusterId" } }
    Month: { name: month, in: path, required: true, schema: { $ref: "#/components/schemas/Month" }, example: 2025-01 }

  responses:
    Error:
      description: |
        400 `malformed`, 401 `unauthorized`, 403 `forbidden`, 404 `not_found`, 405 `method_not_allowed`, 409 `conflict`, 413 `too_large`,
        415 `unsupported_media_type`, 422 `invalid`, 429 `rate_limited`, 500 `internal` or 503 `unavailable`.
        A status below 500 means that nothing has changed.
      headers:
        Retry-After: { description: "With 429 and 503, the seconds to wait", schema: { type: integer } }
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }

  schemas:
    Error:
      type: object
      required: [error, field, message]
      properties:
        error: { type: string, examples: [conflict] }
        field: { type: [string, "null"], description: The field or parameter at fault, examples: ["sets[0].starts"] }
        message: { type: string, description: For people. Its words may change }

    Text: { type: string, pattern: '^[^\x00]*$' }
    Name: { type: string, minLength: 1, maxLength: 120, description: "Printable characters, and not only spaces" }
    DottedName: { type: string, maxLength: 48, pattern: '^[a-z0-9_-]+(\.[a-z0-9_-]+)*$', examples: [production] }
    Feature: { type: string, maxLength: 64, pattern: '^[a-z0-9_-]+(\.[a-z0-9_-]+)*$', examples: [asr.tier1] }
    ClusterId: { type: string, pattern: "^[0-9a-fA-F]{32}$" }
    Month: { type: string, pattern: "^(19[7-9][0-9]|[2-9][0-9]{3})-(0[1-9]|1[0-2])$" }
    Day: { type: string, format: date, pattern: "^(19[7-9][0-9]|[2-9][0-9]{3})-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])$" }
    SetKind: { type: string, enum: [production, backup, burst], description: "Usage and `rows` count the work of burst sets as production" }

    NewCustomer:
      type: object
      additionalProperties: false
      required: [name]
      properties:
        name: { $ref: "#/components/schemas/Name" }
        contact: { type: string, maxLength: 2000, description: Whom to call if a cluster stops reporting }
        external_id: { type: [string, "null"], minLength: 1, maxLength: 120, description: The customer's id in your CRM }
    CustomerChange:
      type: object
      additionalProperties: false
      properties:
        name: { $ref: "#/components/schemas/Name" }
        contact: { type: string, maxLength: 2000 }
        external_id: { type: [string, "null"], minLength: 1, maxLength: 120, description: "`null` removes it" }
    Customer:
      type: object
      required: [id, name, contact, external_id]
      properties:
        id: { type: integer, format: int64 }
        name: { type: string }
        contact: { type: string }
        external_id: { type: [string, "null"] }
        warnings: { type: array, items: { type: string }, description: "Likely mistakes, only in the answer that adds it" }

    NewInstallation:
      type: object
      additionalProperties: false
      required: [customer_id, name]
      properties:
        customer_id: { type: integer, format: int64 }
        name: { $ref: "#/components/schemas/Name" }
        legacy: { anyOf: [{ $ref: "#/components/schemas/Legacy" }, { type: "null" }] }
    Legacy:
      description: An installation's reference and licenses in your former licensing system
      type: object
      additionalProperties: false
      required: [reference, sets]
      properties:
        reference: { $ref: "#/components/schemas/Name" }
        sets: { type: array, minItems: 1, maxItems: 256, items: { $ref: "#/components/schemas/LicenseSet" } }
    InstallationChange:
      type: object
      additionalProperties: false
      properties:
        customer_id: { type: integer, format: int64 }
        name: { $ref: "#/components/schemas/Name" }
    Installation:
      type: object
      required: [id, name, customer_id, customer, external_id, contact, cluster, legacy, serial, contact_days]
      properties:
        id: { type: integer, format: int64 }
        name: { type: string }
        customer_id: { type: integer, format: int64 }
        customer: { type: string }
        external_id: { type: [string, "null"], description: That of the customer }
        contact: { type: string }
        cluster: { type: [string, "null"], description: The cluster that has enrolled last }
        legacy: { type: [string, "null"], description: "The legacy reference, until a cluster has enrolled" }
        serial: { type: integer, format: int64, description: That of the newest entitlement }
        warnings: { type: array, items: { type: string }, description: "Likely mistakes, only in the answer that adds it" }
        contact_days: { type: integer, format: int64 }
    Overview:
      allOf:
        - { $ref: "#/components/schemas/Installation" }
        - type: object
          required: [installation, problems, sets, clusters, codes, events]
          properties:
            installation: { type: integer, format: int64, description: The same as `id` }
            problems: { type: array, items: { type: string }, description: The most urgent first }
            sets: { type: array, items: { $ref: "#/components/schemas/LicenseSet" } }
            clusters: { type: array, items: { $ref: "#/components/schemas/Cluster" } }
            codes: { type: array, items: { $ref: "#/components/schemas/ValidCode" } }
            events: { type: array, items: { $ref: "#/components/schemas/Event" } }

    NewCode:
      type: object
      additionalProperties: false
      properties:
        spare: { type: boolean, default: false, description: "A spare code doesn't expire, so it takes no `days`" }
        days: { type: [integer, "null"], minimum: 1, maximum: 65535, description: For how long the code is valid. The default is 30 }
    Code:
      type: object
      required: [code, spare, days, voids_earlier_code, replaces_cluster]
      properties:
        code: { type: string }
        spare: { type: boolean }
        days: { type: [integer, "null"] }
        voids_earlier_code: { type: boolean }
        replaces_cluster: { type: [string, "null"], description: The cluster that is retired if another one enrolls with the code }
    ValidCode:
      type: object
      required: [spare, made_at, expires_at]
      properties:
        spare: { type: boolean }
        made_at: { type: [string, "null"], format: date-time }
        expires_at: { type: [string, "null"], format: date-time }

    LicenseSet:
      description: deploy/entitlement.example.toml explains the fields, and the rules between them
      type: object
      additionalProperties: false
      required: [name, kind, starts, contract_end, maintenance_until, features]
      properties:
        name: { $ref: "#/components/schemas/DottedName" }
        kind: { $ref: "#/components/schemas/SetKind" }
        home: { anyOf: [{ $ref: "#/components/schemas/DottedName" }, { type: "null" }] }
        covers: { type: array, items: { $ref: "#/components/schemas/DottedName" } }
        starts: { $ref: "#/components/schemas/Day" }
        contract_end: { $ref: "#/components/schemas/Day" }
        maintenance_until: { $ref: "#/components/schemas/Day" }
        autonomy_s: { anyOf: [{ type: integer, minimum: 1, maximum: 86400 }, { type: string, enum: [unlimited] }, { type: "null" }] }
        features: { type: array, minItems: 1, maxItems: 256, items: { $ref: "#/components/schemas/FeatureUnits" } }
    FeatureUnits:
      type: object
      additionalProperties: false
      required: [feature, units]
      properties:
        feature: { $ref: "#/components/schemas/Feature" }
        units: { type: integer, format: int64, minimum: 1, maximum: 1000000000000 }
    UnitsChange:
      type: object
      additionalProperties: false
      required: [set, feature, delta]
      properties:
        set: { $ref: "#/components/schemas/DottedName" }
        feature: { $ref: "#/components/schemas/Feature" }
        delta: { type: integer, format: int64, description: "How many units to add, or to take away if negative" }
    Renewal:
      description: It needs at least one of the dates
      type: object
      additionalProperties: false
      required: [set]
      properties:
        set: { $ref: "#/components/schemas/DottedName" }
        contract_end: { anyOf: [{ $ref: "#/components/schemas/Day" }, { type: "null" }] }
        maintenance_until: { anyOf: [{ $ref: "#/components/schemas/Day" }, { type: "null" }] }
    RenewalOfAll:
      description: >-
        Moves the dates of all running contracts forward. It needs at least one of the dates. It is a conflict until `also` or `except` names
        each contract that has ended, has a gap, or is followed by another one with one of its features
      type: object
      additionalProperties: false
      properties:
        contract_end: { anyOf: [{ $ref: "#/components/schemas/Day" }, { type: "null" }] }
        maintenance_until: { anyOf: [{ $ref: "#/components/schemas/Day" }, { type: "null" }] }
        also: { description: Contracts that are renewed, type: array, items: { $ref: "#/components/schemas/DottedName" } }
        except: { description: Contracts that stay as they are, type: array, items: { $ref: "#/components/schemas/DottedName" } }
    NewOrder:
      description: It needs at least one change. They apply in the sequence `sets`, `units`, `renew`, `renew_all`, `remove`
      examples: [{ reference: PO-4712, units: [{ set: production, feature: asr.tier1, delta: 20 }] }]
      type: object
      additionalProperties: false
      required: [reference]
      properties:
        reference: { $ref: "#/components/schemas/Name" }
        sets: { type: array, maxItems: 256, items: { $ref: "#/components/schemas/LicenseSet" }, description: Sets to add or replace }
        units: { type: array, items: { $ref: "#/components/schemas/UnitsChange" } }
        renew: { type: array, items: { $ref: "#/components/schemas/Renewal" } }
        renew_all: { anyOf: [{ $ref: "#/components/schemas/RenewalOfAll" }, { type: "null" }] }
        remove: { type: array, items: { $ref: "#/components/schemas/DottedName" } }
        undo: { type: [string, "null"], description: The reference of the order that this one takes back. It allows no other change }
        end: { type: boolean, description: "Removes all sets, and voids all codes. It allows no other change" }
        contact_days: { type: [integer, "null"], format: int64, minimum: 60, maximum: 4294967295 }
        accept_losses: { type: boolean, default: false, description: "Without this, an order whose preview has `losses` gets 409" }
        fingerprint: { type: [string, "null"], description: From a preview. The order gets 409 unless it still does exactly that }
    OrderPreview:
      type: object
      required: [lines, losses, fingerprint, sets]
      properties:
        lines: { type: array, items: { type: string }, description: "What changes, for people" }
        losses: { type: array, items: { type: string }, description: The lines that need `accept_losses` }
        fingerprint: { type: string }
        sets: { type: array, items: { $ref: "#/components/schemas/LicenseSet" }, description: All sets after the order }
    PlacedOrder:
      type: object
      required: [reference, installation, serial, delivery, cluster, code]
      properties:
        reference: { type: string }
        installation: { type: integer, format: int64 }
        serial: { type: integer, format: int64, description: The cluster has the order when its `serial` has reached this }
        delivery: { type: string, enum: [next_report, enrollment, reconciliation, migration], description: What the order waits for }
        cluster: { type: [string, "null"] }
        code: { type: [string, "null"], description: "The activation code for `migration`. A retry lacks it, because codes are not stored" }
        warnings: { type: array, items: { type: string }, description: Burst use that the customer may pay for twice. A retry lacks them }
    Order:
      type: object
      required: [reference, serial, placed_at, sets, units, renew, remove, contact_days]
      properties:
        reference: { type: string }
        serial: { type: integer, format: int64 }
        placed_at: { type: string, format: date-time }
        sets: { type: array, items: { $ref: "#/components/schemas/LicenseSet" } }
        units: { type: array, items: { $ref: "#/components/schemas/UnitsChange" } }
        renew: { type: array, items: { $ref: "#/components/schemas/Renewal" } }
        renew_all: { $ref: "#/components/schemas/RenewalOfAll" }
        description: { type: string, description: "The order in words, for people" }
        remove: { type: array, items: { $ref: "#/components/schemas/DottedName" } }
        undo: { type: [string, "null"], description: The reference of the order that this one takes back. It allows no other change }
        end: { type: boolean, description: "Removes all sets, and voids all codes. It allows no other change" }
        contact_days: { type: [integer, "null"], format: int64 }

    Cluster:
      type: object
      required: [cluster, installation, retired, last_contact, last_report, via, serial, versions, engine_versions, flags]
      properties:
        cluster: { $ref: "#/components/schemas/ClusterId" }
        installation: { type: integer, format: int64 }
        retired: { type: boolean }
        last_contact: { type: string, format: date-time }
        last_report: { type: string, format: date-time }
        via: { type: string, examples: [http, https, file] }
        serial: { type: integer, format: int64, description: That of the entitlement that the cluster had at its last report }
        versions: { type: string }
        engine_versions: { type: string }
        flags: { type: array, items: { type: string, examples: [fork, clone, unbilled, set back, still reports, needs upgrade, recovered] } }
        left_days: { type: integer, format: int64, description: For how long it grants without contact. Only within an installation }
        backup_sets: { type: array, items: { $ref: "#/components/schemas/BackupUse" }, description: Only for a single cluster }
        holders: { type: array, items: { $ref: "#/components/schemas/Holder" }, description: Only for a single cluster }
    Holder:
      description: A node that has held units with an unlimited autonomy, and has been silent or is gone
      type: object
      required: [node, silent_seconds, gone]
      properties:
        node: { type: integer, format: int64 }
        silent_seconds: { type: integer, format: int64, description: Its total time without contact to a leader }
        gone: { type: boolean, description: An operator has stated that its data directory will never run again }
    BackupUse:
      type: object
      required: [set, activations, drills, active_seconds]
      properties:
        set: { type: string }
        activations: { type: integer, format: int64 }
        drills: { type: integer, format: int64 }
        active_seconds: { type: integer, format: int64 }
    Usage:
      type: object
      required: [cluster, installation, rows]
      properties:
        cluster: { $ref: "#/components/schemas/ClusterId" }
        installation: { type: integer, format: int64 }
        rows: { type: array, items: { $ref: "#/components/schemas/UsageRow" } }
    Counts:
      type: object
      required: [feature, kind, recognitions, syntheses, cpa_results]
      properties:
        feature: { type: string }
        kind: { $ref: "#/components/schemas/SetKind" }
        recognitions: { type: integer, format: int64 }
        syntheses: { type: integer, format: int64 }
        cpa_results: { type: integer, format: int64 }
    UsageRow:
      allOf:
        - { $ref: "#/components/schemas/Counts" }
        - type: object
          required: [day]
          properties:
            day: { type: [string, "null"], format: date, description: "`null` in totals" }
            burst_seconds: { type: integer, format: int64, description: "Units multiplied by seconds, in rows of the kind `burst`" }
            burst_peak_sum: { type: integer, format: int64, description: The sum of the daily peaks }

    NewStatement:
      type: object
      additionalProperties: false
      required: [month]
      properties:
        month: { $ref: "#/components/schemas/Month" }
    Statement:
      type: object
      required: [month, previous, closed_at, rows, unreported]
      properties:
        month: { $ref: "#/components/schemas/Month" }
        previous: { type: [string, "null"] }
        closed_at: { type: string, format: date-time }
        preview: { type: boolean }
        customer: { type: string, description: Present if this is one customer's part }
        rows: { type: array, items: { $ref: "#/components/schemas/StatementRow" } }
        sets: { type: array, items: { $ref: "#/components/schemas/SetRow" } }
        unreported: { type: array, items: { $ref: "#/components/schemas/UnreportedCluster" } }
    Account:
      description: The names are those at the time of closing
      type: object
      required: [customer, installation, name, cluster]
      properties:
        customer: { type: string }
        installation: { type: integer, format: int64 }
        name: { type: string }
        cluster: { type: string }
    StatementRow:
      description: "`earlier` is usage that came late or has no day. A negative count is a credit"
      allOf:
        - { $ref: "#/components/schemas/Account" }
        - { $ref: "#/components/schemas/Counts" }
        - { type: object, required: [period], properties: { period: { type: string, enum: [this month, earlier] } } }
    SetRow:
      description: The work of `rows` by license set, and the use of burst sets above the bought units
      allOf:
        - { $ref: "#/components/schemas/StatementRow" }
        - type: object
          required: [set, burst_seconds, burst_peak_sum]
          properties:
            set: { type: [string, "null"], description: Null if the cluster has not named the set }
            burst_seconds: { type: integer, format: int64, description: Units multiplied by seconds }
            burst_peak_sum: { type: integer, format: int64, description: The sum of the daily peaks }
            burst_peaks: { type: object, description: The peak of each day, additionalProperties: { type: integer, format: int64 } }
            undelivered_days: { type: array, items: { type: string, format: date }, description: Days on which burst use met ordered units that the cluster did not have }
    UnreportedCluster:
      description: It has not reported since the month ended, so more usage may follow
      allOf:
        - { $ref: "#/components/schemas/Account" }
        - { type: object, required: [last_report], properties: { last_report: { type: string, format: date-time } } }
    StatementSummary:
      type: object
      required: [month, closed_at, rows, unreported]
      properties:
        month: { $ref: "#/components/schemas/Month" }
        closed_at: { type: string, format: date-time }
        rows: { type: integer, format: int64 }
        unreported: { type: integer, format: int64 }

    Event:
      type: object
      required: [number, key, time, actor, kind, notice, installation, customer, contact, summary, details, occurrences, delivered]
      properties:
        number: { type: integer, format: int64 }
        key: { type: string, description: "Unlike the number, it is unique even after a restore" }
        time: { type: string, format: date-time }
        actor: { type: string, examples: [token crm] }
        kind: { type: string, examples: [order_placed] }
        notice: { type: boolean }
        installation: { type: [integer, "null"], format: int64 }
        customer: { type: [string, "null"] }
        contact: { type: [string, "null"] }
        summary: { type: string }
        details: { type: object, additionalProperties: true }
        occurrences: { type: integer, format: int64 }
        delivered: { type: boolean, description: Whether the event command has run for it }

    CustomerPage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Customer" } }
        next: { type: [integer, "null"], format: int64 }
    InstallationPage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Installation" } }
        next: { type: [integer, "null"], format: int64 }
    OrderPage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Order" } }
        next: { type: [integer, "null"], format: int64 }
    ClusterPage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Cluster" } }
        next: { type: [string, "null"] }
    UsagePage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Usage" } }
        next: { type: [string, "null"] }
    StatementPage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/StatementSummary" } }
        next: { type: [string, "null"] }
    EventPage:
      type: object
      required: [items, next]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Event" } }
        next: { type: [integer, "null"], format: int64 }
