//! Serves the suite's Rust services. Its environment variables are those of python/serve.py.
//!
//! Services are defined as traits, because only these can be bound under a name that is known at
//! run time.
#![allow(deprecated)]

mod basics;
mod calls;
mod ledger;
mod objects;
mod steps;
mod waiting;

use std::env::var;
use std::time::Duration;

use basics::{BasicHandlers, Basics, Failing, FailingHandlers, Hidden, HiddenHandlers};
use calls::{CallHandlers, Calls, Cancellation, CancellationHandlers};
use ledger::Ledger;
use objects::{Queue, QueueHandlers, Store, StoreHandlers};
use restate_sdk::discovery::ServiceName;
use restate_sdk::prelude::*;
use restate_sdk::service::macro_support::{ServiceBoxFuture, service_definition};
use restate_sdk::service::{Discoverable, Service};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use steps::{StepHandlers, Steps, Versioned, VersionedHandlers};
use waiting::{Waiting, WaitingHandlers, Workflow, WorkflowHandlers};

/// The fields of all arguments that are JSON objects. Each handler uses some of them.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Argument {
    key: String,
    value: Value,
    times: usize,
    count: u32,
    size: usize,
    amount: i32,
    ms: u64,
    delay_ms: u64,
    max_attempts: u32,
    id: String,
    name: String,
    reason: String,
    code: u16,
    message: String,
    idempotency_key: String,
}

/// Returns a terminal error as the result of a handler that has caught it.
pub fn failure(error: &TerminalError) -> Value {
    json!({"code": error.code(), "message": error.message()})
}

fn quick_retries() -> ServiceOptions {
    ServiceOptions::new()
        .retry_policy_initial_interval(Duration::from_millis(20))
        .retry_policy_exponentiation_factor(1.0)
        .retry_policy_max_attempts(10_000)
}

fn suspend_quickly() -> ServiceOptions {
    quick_retries().inactivity_timeout(Duration::from_millis(50))
}

fn three_attempts() -> HandlerOptions {
    HandlerOptions::new()
        .retry_policy_initial_interval(Duration::from_millis(10))
        .retry_policy_exponentiation_factor(1.0)
        .retry_policy_max_attempts(3)
}

/// Returns the definition of a service under another name.
fn named<S>(name: String, service: S, options: ServiceOptions) -> ServiceDefinition
where
    S: Service<Future = ServiceBoxFuture> + Discoverable + Send + Sync + 'static,
{
    let mut discovery = S::discover();
    discovery.name = ServiceName::try_from(name).expect("a valid name");
    service_definition(service, discovery).options(options)
}

#[tokio::main]
async fn main() {
    let prefix = var("PREFIX").expect("PREFIX is set");
    let ledger = Ledger(var("LEDGER").expect("LEDGER is set").into());
    let version = var("VERSION").unwrap_or_default();
    let name = |service: &str| format!("{prefix}{service}");

    let basics = BasicHandlers {
        prefix: prefix.clone(),
        ledger: ledger.clone(),
    };
    let cancellation = CancellationHandlers {
        prefix: prefix.clone(),
        ledger: ledger.clone(),
    };
    let versioned = VersionedHandlers {
        ledger: ledger.clone(),
        version,
    };
    let private = quick_retries().handler("private", HandlerOptions::new().ingress_private(true));
    let failing = quick_retries()
        .handler(
            "pause_after_retries",
            three_attempts().retry_policy_pause_on_max_attempts(),
        )
        .handler(
            "kill_after_retries",
            three_attempts().retry_policy_kill_on_max_attempts(),
        );
    let impatient = HandlerOptions::new().inactivity_timeout(Duration::from_millis(50));
    let steps = quick_retries().handler("random_values", impatient);
    let store = || StoreHandlers(ledger.clone()).serve();
    let waiting = || WaitingHandlers(ledger.clone()).serve();

    let mut endpoint = Endpoint::builder()
        .bind(named(name("Basics"), basics.serve(), private))
        .bind(named(
            name("Hidden"),
            HiddenHandlers.serve(),
            quick_retries().ingress_private(true),
        ))
        .bind(named(
            name("Failing"),
            FailingHandlers(ledger.clone()).serve(),
            failing,
        ))
        .bind(named(
            name("Steps"),
            StepHandlers(ledger.clone()).serve(),
            steps,
        ))
        .bind(named(
            name("Versioned"),
            versioned.serve(),
            suspend_quickly(),
        ))
        .bind(named(name("Store"), store(), quick_retries()))
        .bind(named(
            name("LazyStore"),
            store(),
            quick_retries().enable_lazy_state(true),
        ))
        .bind(named(
            name("Queue"),
            QueueHandlers(ledger.clone()).serve(),
            quick_retries(),
        ))
        .bind(named(name("Waiting"), waiting(), quick_retries()))
        .bind(named(name("Suspending"), waiting(), suspend_quickly()))
        .bind(named(
            name("Calls"),
            CallHandlers(prefix.clone()).serve(),
            quick_retries(),
        ))
        .bind(named(
            name("Cancellation"),
            cancellation.serve(),
            suspend_quickly(),
        ))
        .bind(named(
            name("Workflow"),
            WorkflowHandlers.serve(),
            suspend_quickly(),
        ));
    if let Some(key) = var("IDENTITY_KEY").ok().filter(|key| !key.is_empty()) {
        endpoint = endpoint.identity_key(&key).expect("a valid key");
    }
    let address = format!("127.0.0.1:{}", var("PORT").expect("PORT is set"));
    HttpServer::new(endpoint.build())
        .listen_and_serve(address.parse().expect("a valid address"))
        .await;
}
