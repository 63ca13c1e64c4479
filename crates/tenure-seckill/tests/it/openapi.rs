//! Compares `src/openapi.json` with the service, and reports each route and each response that differs.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Instant;

use metrics_exporter_prometheus::PrometheusBuilder;
use regex_lite::Regex;
use serde_json::{Value, json};
use tenure_lab::patience::HANG;
use tenure_seckill::http::{App, Secrets, router};
use tenure_seckill::sale::Name;
use tenure_seckill::service::Service;

use crate::support::served::{Answer, FAR_FUTURE, OPERATOR, Served, buyer_header, items, new_sale};
use crate::support::{TestDatabase, layers};

const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];

#[tokio::test]
async fn each_route_is_described_and_nothing_else() {
    let database = TestDatabase::sqlite();
    let served = Served::start(&database.url(), "none");
    let service = Service::new(layers(database.connect().await));
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    let router = router(App { service, secrets: Secrets { buyers: None, admin: None }, metrics });
    // The router shows its paths only in `Debug`, and the methods of each only in `Allow`.
    let debugged = format!("{router:?}");
    let mut routes = BTreeSet::new();
    for path in debugged.split('"').filter(|text| text.starts_with('/')) {
        let answer = served.answer("PROPFIND", &path.replace(['{', '}'], ""), &[], "").unwrap();
        let allowed = answer.header("allow");
        let methods =
            METHODS.into_iter().filter(|method| allowed.split(',').any(|allowed| allowed == *method));
        routes.extend(methods.map(|method| format!("{method} {path}")));
    }
    assert!(routes.contains("GET /openapi.json"), "the router no longer shows its paths: {debugged}");
    let described = Description::of(&served).operations();
    let undescribed: Vec<_> = routes.difference(&described).collect();
    let unserved: Vec<_> = described.difference(&routes).collect();
    assert!(
        undescribed.is_empty() && unserved.is_empty(),
        "src/openapi.json lacks {undescribed:?}, and has {unserved:?}, which no route serves"
    );
}

#[test]
fn the_description_has_nothing_that_breaks_generated_clients() {
    let text = include_str!("../../src/openapi.json");
    for keyword in ["\"oneOf\"", "\"uniqueItems\""] {
        assert!(!text.contains(keyword), "{keyword}");
    }
    let api: Value = serde_json::from_str(text).unwrap();
    let mut names = BTreeSet::new();
    for (path, described) in api["paths"].as_object().unwrap() {
        for operation in METHODS.iter().filter_map(|method| described.get(method.to_lowercase())) {
            assert!(operation["operationId"].as_str().is_some_and(|name| names.insert(name)), "{path}");
            assert!(operation.get("requestBody").is_none_or(|body| body["required"] == true), "{path}");
        }
    }
}

/// Add a line for each new route and for each new code.
#[test]
fn answers_are_as_described() {
    let database = TestDatabase::postgres();
    let denied = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(denied.path(), "eve\n").unwrap();
    let low_limits =
        ["--writers", "4", "--queue", "0", "--per-buyer", "1", "--denied", denied.path().to_str().unwrap()];
    let served = Served::with_auth(&database.plain_url(), &low_limits);
    let api = Description::of(&served);
    let send = |method: &str, path: &str, headers: &[&str], body: Value| {
        let text = if body.is_null() { String::new() } else { body.to_string() };
        api.checked(method, path, &served.answer(method, path, headers, &text).unwrap(), &body)
    };
    let get = |path: &str| send("GET", path, &[OPERATOR], Value::Null);
    let buy = |buyer: &str, request: &str, sale: &str, item: &str, quantity: u32| {
        let who = buyer_header(buyer);
        let request = format!("idempotency-key: {request}");
        send("POST", &format!("/sales/{sale}/orders"), &[&who, &request], items(&[(item, quantity)]))
    };

    send("POST", "/sales", &[OPERATOR], sale_body("s", 0));
    send("POST", "/sales", &[OPERATOR], sale_body("later", 9_999_999_999_000));
    let more = json!({ "item": "tea", "quantity": 1 });
    send("POST", "/sales/s/stock", &[OPERATOR, "idempotency-key: more"], more);
    let order =
        |buyer: &str| format!("/orders/{}", buy(buyer, "r", "s", "tea", 1)["number"].as_str().unwrap());
    let kept = order("ann");
    let given_up = order("bob");
    send("GET", &kept, &[&buyer_header("ann")], Value::Null);
    send("POST", &format!("{kept}/payment"), &[OPERATOR], Value::Null);
    send("DELETE", &given_up, &[&buyer_header("bob")], Value::Null);
    call_operator_routes(send, &kept, &order("cid"));
    api.until(&["key-reused"], |_| drop(buy("ann", "r", "s", "tea", 2)));
    for path in ["/sales/s/stock", "/sales/s/audit", "/health", "/ready", "/metrics", "/openapi.json"] {
        get(path);
    }
    get("/operator");
    assert_eq!(served.get("/").0, 404, "the buyer's page has no login");
    let files = TestDatabase::sqlite();
    let page = Served::start(&files.url(), "none").answer("GET", "/", &[], "").unwrap();
    api.checked("GET", "/", &page, &Value::Null);
    get("/operator/figures");

    send("POST", "/sales", &[], sale_body("mine", 0));
    send("POST", "/sales/s/orders", &[&buyer_header("joe"), "idempotency-key: r"], json!([]));
    send("GET", "/orders/none", &[&buyer_header("joe")], Value::Null);
    get("/sales/a%20b/stock");
    for (method, path) in [("GET", "/nowhere"), ("PUT", "/sales")] {
        let (_, problem) = served.send(method, path, &[], "");
        api.check(&json!({ "$ref": "#/components/schemas/Problem" }), &problem, path);
        api.seen.lock().unwrap().insert(problem["code"].as_str().unwrap().to_owned());
    }
    buy("eve", "r", "s", "tea", 1);
    buy("jim", "r", "s", "tea", 3);
    buy("kim", "r", "later", "tea", 1);
    buy("lee", "r", "s", "last", 1);
    buy("max", "r", "s", "last", 1);
    api.until(&["too-often"], |_| drop(buy("ned", "r", "s", "tea", 1)));
    api.until(&["already-bought"], |_| drop(buy("ann", "other", "s", "tea", 1)));
    get("/events?limit=1");
    database.run("delete from seckill_events where place <= 1");
    get("/events?after=0");
    get("/operator/figures?sales=false");
    database.pause();
    api.until(&["overloaded", "busy", "unavailable"], |round| {
        std::thread::scope(|scope| {
            for buyer in 0..8 {
                scope.spawn(move || buy(&format!("late-{round}-{buyer}"), "r", "s", "tea", 1));
            }
        });
    });
    get("/ready");
    database.resume();
    get("/operator/figures");
    api.assert_all_seen();
}

/// The schema and the service must agree on every value near a limit.
#[test]
fn the_schema_allows_exactly_the_requests_that_the_service_accepts() {
    let database = TestDatabase::sqlite();
    let served = Served::start(&database.url(), "none");
    let api = Description::of(&served).api;
    let is_allowed = |schema: &str, value: &Value| {
        violations(&api, &api["components"]["schemas"][schema], value).is_empty()
    };
    let line = |item: &str, quantity: u32| json!({ "item": item, "quantity": quantity });
    let variations = [
        ("id", vec![json!("a|b"), json!("a/b"), json!("A.b_c-9"), json!("x".repeat(65))]),
        ("opens_at", vec![json!(-1), json!(0), json!(100_000_000_000_i64)]),
        ("closes_at", vec![json!(0), json!(253_402_300_800_000_i64), json!(253_402_300_800_001_i64)]),
        ("most_per_order", vec![json!(0), json!(u32::MAX), json!(1_u64 << 32)]),
        ("pay_within_ms", vec![json!(999), json!(1000), json!(i64::MAX)]),
        ("stock", vec![json!([]), json!([line("a", 0)]), json!([line("a:b", 1)])]),
    ];
    for (field, values) in variations {
        for (number, value) in values.into_iter().enumerate() {
            let mut sale = sale_body(&format!("{field}-{number}"), 0);
            sale[field] = value;
            let status = served.send("POST", "/sales", &[], &sale.to_string()).0;
            assert_eq!(is_allowed("NewSale", &sale), status == 201, "{status}: {sale}");
        }
    }
    // Generators cannot handle the keywords for these rules, so only the descriptions state them.
    let twice = json!([line("a", 1), line("a", 1)]);
    for (field, value) in [("opens_at", json!(1)), ("opens_at", json!(99_999_999_999_i64)), ("stock", twice)]
    {
        let mut sale = sale_body("invalid", 0);
        sale[field] = value;
        assert_eq!(served.send("POST", "/sales", &[], &sale.to_string()).0, 400, "{sale}");
    }
    for character in (0..128).filter_map(char::from_u32) {
        let word = format!("a{character}");
        assert_eq!(is_allowed("Word", &json!(word)), word.parse::<Name>().is_ok(), "{word:?}");
    }
    assert!(!is_allowed("OrderNumber", &json!("bla")));
}

/// Covers the routes for a sale's terms, lists, shipments and refunds.
fn call_operator_routes(send: impl Fn(&str, &str, &[&str], Value) -> Value, paid: &str, to_refund: &str) {
    let table = [
        ("GET", "/sales", Value::Null),
        ("GET", "/sales/s", Value::Null),
        ("PATCH", "/sales/s", json!({ "id": "s", "pay_within_ms": 59_000 })),
        ("PATCH", "/sales/s", json!({ "pay_within_ms": 3_600_000 })),
        ("PATCH", "/sales/s", json!({ "most_per_order": 2 })),
        ("GET", "/sales/s/orders?limit=1", Value::Null),
        ("POST", &format!("{paid}/shipment"), Value::Null),
        ("POST", &format!("{to_refund}/refund"), Value::Null),
        ("POST", &format!("{to_refund}/payment"), Value::Null),
        ("DELETE", to_refund, Value::Null),
        ("POST", &format!("{to_refund}/refund"), Value::Null),
        ("POST", "/sales", sale_body("s", 9_999_999_999_000)),
        ("DELETE", "/sales/s", Value::Null),
        ("POST", "/sales", sale_body("gone", 0)),
        ("POST", "/sales/gone/close", Value::Null),
        ("DELETE", "/sales/gone", Value::Null),
    ];
    for (method, path, body) in table {
        send(method, path, &[OPERATOR], body);
    }
    // The body is shorter than its `content-length`.
    send("POST", "/sales", &[OPERATOR, "content-length: 9999"], sale_body("slow", 0));
}

fn sale_body(id: &str, opens_at: i64) -> Value {
    new_sale(id, (opens_at, FAR_FUTURE), &[("tea", 9999), ("last", 1)])
}

/// The service's OpenAPI description, and which parts of it were seen.
struct Description {
    api: Value,
    /// Operations that succeeded, and the codes of those that failed.
    seen: Mutex<BTreeSet<String>>,
}

impl Description {
    fn of(served: &Served) -> Description {
        Description { api: served.get("/openapi.json").1, seen: Mutex::default() }
    }

    fn operations(&self) -> BTreeSet<String> {
        let mut operations = BTreeSet::new();
        for (path, described) in self.api["paths"].as_object().unwrap() {
            let has = |method: &&str| described.get(method.to_lowercase()).is_some();
            operations.extend(METHODS.into_iter().filter(has).map(|method| format!("{method} {path}")));
        }
        operations
    }

    /// Checks a response against the description, and the request too if it succeeded. Returns the response's body.
    fn checked(&self, method: &str, path: &str, answer: &Answer, sent: &Value) -> Value {
        let path = path.split('?').next().unwrap();
        let fits = |template: &str| {
            let mut parts = template.split('/').zip(path.split('/'));
            template.split('/').count() == path.split('/').count()
                && parts.all(|(template, part)| template == part || template.starts_with('{'))
        };
        let mut paths = self.api["paths"].as_object().unwrap().iter();
        let (template, described) = paths
            .find(|(template, _)| fits(template))
            .unwrap_or_else(|| panic!("src/openapi.json lacks {path}"));
        let operation = &described[method.to_lowercase()];
        let status = &answer.status.to_string();
        let kind = answer.header("content-type").split(';').next().unwrap();
        let what = format!("{method} {template}, {status}, {kind}");
        let response = operation["responses"].get(status).unwrap_or(&operation["responses"]["default"]);
        let response = match response["$ref"].as_str() {
            Some(pointer) => self.api.pointer(&pointer[1..]).unwrap(),
            None => response,
        };
        let received = if kind.ends_with("json") {
            serde_json::from_str(&answer.body).unwrap()
        } else {
            Value::String(answer.body.clone())
        };
        let is_bare = answer.body.is_empty() && response.is_object() && response["content"].is_null();
        if !is_bare {
            self.check(&response["content"][kind]["schema"], &received, &what);
        }
        let mut seen = self.seen.lock().unwrap();
        if status.starts_with('2') {
            seen.insert(format!("{method} {template}"));
            if !sent.is_null() {
                let body = &operation["requestBody"]["content"]["application/json"]["schema"];
                self.check(body, sent, &format!("the body of {method} {template}"));
            }
        }
        seen.extend(received["code"].as_str().map(str::to_owned));
        received
    }

    fn check(&self, schema: &Value, value: &Value, what: &str) {
        assert!(schema.is_object(), "src/openapi.json lacks {what}: {value}");
        let found = violations(&self.api, schema, value);
        assert!(found.is_empty(), "{what} does not match src/openapi.json: {found:?} in {value}");
    }

    /// Repeats a request until all these codes were seen.
    fn until(&self, codes: &[&str], send: impl Fn(u32)) {
        let started = Instant::now();
        for round in 0.. {
            send(round);
            let seen = self.seen.lock().unwrap();
            if codes.iter().all(|code| seen.contains(*code)) {
                return;
            }
            assert!(started.elapsed() < HANG, "some of {codes:?} were never returned: {seen:?}");
        }
    }

    fn assert_all_seen(&self) {
        let code = &self.api["components"]["schemas"]["Problem"]["properties"]["code"];
        let codes = code["description"].as_str().unwrap().lines().filter_map(|line| line.split('`').nth(1));
        let described: BTreeSet<_> = self.operations().into_iter().chain(codes.map(str::to_owned)).collect();
        let seen = self.seen.lock().unwrap();
        let undescribed: Vec<_> = seen.difference(&described).collect();
        assert!(undescribed.is_empty(), "src/openapi.json lacks {undescribed:?}");
        let missing: Vec<_> = described.difference(&seen).collect();
        assert!(missing.is_empty(), "this test must also cover: {missing:?}");
    }
}

/// Returns the ways in which a value violates its schema. Clients must tolerate fields that are not described,
/// but this check reports them, so that the description stays complete.
fn violations(api: &Value, schema: &Value, value: &Value) -> Vec<String> {
    let fields = value.as_object().into_iter().flatten();
    let parts = value.as_array().into_iter().flatten();
    let size = value.as_f64().or(value.as_str().map(|text| text.len() as f64));
    let size = size.or(value.as_array().map(|parts| parts.len() as f64)).unwrap_or_default();
    let mut found = Vec::new();
    let mut nested = Vec::new();
    for (word, expected) in schema.as_object().unwrap() {
        let listed = expected.as_array().map_or(vec![expected], |expected| expected.iter().collect());
        let holds = match word.as_str() {
            "description" | "format" => true,
            "type" => listed.iter().any(|kind| has_type(kind.as_str().unwrap(), value)),
            "const" | "enum" => listed.contains(&value),
            "minimum" | "minLength" | "minItems" => size >= expected.as_f64().unwrap(),
            "maximum" | "maxLength" | "maxItems" => size <= expected.as_f64().unwrap(),
            "pattern" => {
                Regex::new(expected.as_str().unwrap()).unwrap().is_match(value.as_str().unwrap_or(""))
            }
            // `properties` already reports every field that is not described.
            "additionalProperties" if *expected == false => true,
            "required" => listed.iter().all(|name| value.get(name.as_str().unwrap()).is_some()),
            "properties" => {
                for (name, field) in fields.clone() {
                    match expected.get(name) {
                        Some(schema) => nested.push((schema, field)),
                        None => found.push(format!("{name} is not described")),
                    }
                }
                true
            }
            "$ref" | "items" | "additionalProperties" => {
                match word.as_str() {
                    "$ref" => nested.push((api.pointer(&expected.as_str().unwrap()[1..]).unwrap(), value)),
                    "items" => nested.extend(parts.clone().map(|part| (expected, part))),
                    _ => nested.extend(fields.clone().map(|(_, field)| (expected, field))),
                }
                true
            }
            _ => panic!("this test does not support the schema keyword {word}"),
        };
        if !holds {
            found.push(format!("{value} against {word}: {expected}"));
        }
    }
    found.extend(nested.into_iter().flat_map(|(schema, value)| violations(api, schema, value)));
    found
}

fn has_type(kind: &str, value: &Value) -> bool {
    match kind {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        other => panic!("there is no type {other}"),
    }
}
