// The published conformance suite of Durable Streams, for the server at STREAMS.
import { runConformanceTests } from "@durable-streams/server-conformance-tests"

runConformanceTests({ baseUrl: process.env.STREAMS, subscriptions: true })
