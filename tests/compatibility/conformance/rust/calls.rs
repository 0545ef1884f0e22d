//! Handlers that call, attach to and cancel other invocations.

use std::collections::BTreeMap;
use std::time::Duration;

use restate_sdk::context::RequestTarget;
use restate_sdk::prelude::*;
use serde_json::{Value, json};

use crate::ledger::Ledger;
use crate::{Argument, failure};

#[restate_sdk::service]
pub trait Calls {
    async fn call_service(name: String) -> HandlerResult<String>;
    async fn call_object(arg: Json<Argument>) -> HandlerResult<i32>;
    async fn call_failing(arg: Json<Argument>) -> HandlerResult<Json<Value>>;
    async fn call_twice(arg: Json<Argument>) -> HandlerResult<Json<Vec<Value>>>;
    async fn call_with_headers(
        headers: Json<BTreeMap<String, String>>,
    ) -> HandlerResult<Json<Value>>;
    async fn call_workflow(arg: Json<Argument>) -> HandlerResult<Json<Value>>;
    async fn fan_out(arg: Json<Argument>) -> HandlerResult<i32>;
    async fn send(arg: Json<Argument>) -> HandlerResult<String>;
    async fn send_in_order(arg: Json<Argument>) -> HandlerResult<()>;
    async fn attach(id: String) -> HandlerResult<Json<Value>>;
    async fn cancel(id: String) -> HandlerResult<()>;
}

/// Contains the prefix of service names.
pub struct CallHandlers(pub String);

impl CallHandlers {
    fn service(&self, name: &str, handler: &str) -> RequestTarget {
        RequestTarget::service(format!("{}{name}", self.0), handler)
    }

    fn object(&self, name: &str, key: &str, handler: &str) -> RequestTarget {
        RequestTarget::object(format!("{}{name}", self.0), key, handler)
    }
}

fn value_or_code(result: Result<Json<Value>, TerminalError>) -> Json<Value> {
    Json(match result {
        Ok(Json(value)) => json!({"value": value}),
        Err(error) => json!({"code": error.code()}),
    })
}

impl Calls for CallHandlers {
    async fn call_service(&self, ctx: Context<'_>, name: String) -> HandlerResult<String> {
        Ok(ctx
            .request(self.service("Basics", "greet"), name)
            .call()
            .await?)
    }

    async fn call_object(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<i32> {
        Ok(ctx
            .request(self.object("Store", &arg.key, "add"), arg.amount)
            .call()
            .await?)
    }

    async fn call_failing(
        &self,
        ctx: Context<'_>,
        arg: Json<Argument>,
    ) -> HandlerResult<Json<Value>> {
        let target = self.service("Failing", "terminal_error");
        Ok(Json(match ctx.request::<_, ()>(target, arg).call().await {
            Ok(()) => json!({}),
            Err(error) => failure(&error),
        }))
    }

    /// Makes two calls with the same idempotency key and different bodies.
    async fn call_twice(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<Json<Vec<Value>>> {
        let mut results = vec![];
        for value in ["first", "second"] {
            let body = Json(json!({"key": arg.key, "value": value}));
            let request = ctx.request::<_, Json<Value>>(self.service("Steps", "once"), body);
            results.push(
                request
                    .idempotency_key(&arg.idempotency_key)
                    .call()
                    .await?
                    .0,
            );
        }
        Ok(Json(results))
    }

    async fn call_with_headers(
        &self,
        ctx: Context<'_>,
        Json(headers): Json<BTreeMap<String, String>>,
    ) -> HandlerResult<Json<Value>> {
        let mut request = ctx.request(self.service("Basics", "headers"), ());
        for (name, value) in headers {
            request = request.header(name, value);
        }
        Ok(request.call().await?)
    }

    /// Calls a workflow's run handler, which fails if the workflow has already started.
    async fn call_workflow(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<Json<Value>> {
        let target = RequestTarget::workflow(format!("{}Workflow", self.0), arg.key, "run");
        Ok(value_or_code(
            ctx.request(target, Json(arg.value)).call().await,
        ))
    }

    async fn fan_out(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<i32> {
        let call = |index| {
            let target = self.object("Store", &format!("{}-{index}", arg.key), "add");
            ctx.request::<i32, i32>(target, 1).call()
        };
        let mut pending: DurableFuturesUnordered<_> = (0..arg.count).map(call).collect();
        let mut sum = 0;
        while let Some((_, total)) = pending.next().await? {
            sum += total?;
        }
        Ok(sum)
    }

    async fn send(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<String> {
        let request = ctx.request::<_, ()>(self.object("Store", &arg.key, "add"), arg.amount);
        let sent = match arg.delay_ms {
            0 => request.send(),
            delay_ms => request.send_after(Duration::from_millis(delay_ms)),
        };
        Ok(sent.await?.invocation_id().to_string())
    }

    async fn send_in_order(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<()> {
        for index in 0..arg.count {
            let target = self.object("Queue", &arg.key, "process");
            ctx.request::<_, ()>(target, format!("{index:03}")).send();
        }
        Ok(())
    }

    async fn attach(&self, ctx: Context<'_>, id: String) -> HandlerResult<Json<Value>> {
        Ok(value_or_code(ctx.invocation_handle(id).attach().await))
    }

    async fn cancel(&self, ctx: Context<'_>, id: String) -> HandlerResult<()> {
        ctx.invocation_handle(id).cancel();
        Ok(())
    }
}

#[restate_sdk::service]
pub trait Cancellation {
    async fn callee(key: String) -> HandlerResult<String>;
    async fn caller(key: String) -> HandlerResult<String>;
    async fn catch_cancellation(key: String) -> HandlerResult<String>;
}

pub struct CancellationHandlers {
    pub prefix: String,
    pub ledger: Ledger,
}

impl Cancellation for CancellationHandlers {
    async fn callee(&self, ctx: Context<'_>, key: String) -> HandlerResult<String> {
        let (id, promise) = ctx.awakeable::<String>();
        self.ledger.add(
            &format!("{key} callee"),
            &format!("{} {id}", ctx.invocation_id()),
        );
        Ok(promise.await.inspect_err(|error| {
            self.ledger
                .add(&format!("{key} callee failed"), &error.code().to_string());
        })?)
    }

    async fn caller(&self, ctx: Context<'_>, key: String) -> HandlerResult<String> {
        let target = RequestTarget::service(format!("{}Cancellation", self.prefix), "callee");
        let result = ctx.request::<_, String>(target, key.clone()).call().await;
        Ok(result.inspect_err(|error| {
            self.ledger
                .add(&format!("{key} caller failed"), &error.code().to_string());
        })?)
    }

    /// Catches a cancellation and continues with a second awakeable.
    async fn catch_cancellation(&self, ctx: Context<'_>, key: String) -> HandlerResult<String> {
        let (first_id, first) = ctx.awakeable::<String>();
        self.ledger.add(&key, &first_id);
        match first.await {
            Ok(value) => Ok(value),
            Err(error) => {
                let (second_id, second) = ctx.awakeable::<String>();
                self.ledger.add(&key, &second_id);
                Ok(format!("{} {}", error.code(), second.await?))
            }
        }
    }
}
