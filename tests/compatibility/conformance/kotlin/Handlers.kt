import dev.restate.common.Request
import dev.restate.common.Target
import dev.restate.sdk.endpoint.definition.HandlerDefinition
import dev.restate.sdk.endpoint.definition.HandlerType
import dev.restate.sdk.kotlin.Context
import dev.restate.sdk.kotlin.HandlerRunner
import dev.restate.sdk.kotlin.ObjectContext
import dev.restate.sdk.kotlin.SharedObjectContext
import dev.restate.sdk.kotlin.SharedWorkflowContext
import dev.restate.sdk.kotlin.WorkflowContext
import dev.restate.serde.kotlinx.KotlinSerializationSerdeFactory
import dev.restate.serde.kotlinx.typeTag

// The SDK generates definitions of handlers from annotated methods, but only in builds with Gradle.
// These functions make the same definitions from lambdas.

val serdes = KotlinSerializationSerdeFactory()

/** A handler of a service. */
inline fun <reified I, reified O> handler(name: String, noinline body: suspend Context.(I) -> O) =
    define(name, HandlerType.SHARED, body)

/** A handler that has its virtual object to itself. */
inline fun <reified I, reified O> exclusive(
    name: String,
    noinline body: suspend ObjectContext.(I) -> O,
) = define(name, HandlerType.EXCLUSIVE, body)

/** A handler of a virtual object that runs beside others. */
inline fun <reified I, reified O> shared(
    name: String,
    noinline body: suspend SharedObjectContext.(I) -> O,
) = define(name, HandlerType.SHARED, body)

/** The handler that runs once for each key of a workflow. */
inline fun <reified I, reified O> workflow(noinline body: suspend WorkflowContext.(I) -> O) =
    define("run", HandlerType.WORKFLOW, body)

/** A handler of a workflow that runs beside its run handler. */
inline fun <reified I, reified O> interaction(
    name: String,
    noinline body: suspend SharedWorkflowContext.(I) -> O,
) = define(name, HandlerType.SHARED, body)

inline fun <C : Context, reified I, reified O> define(
    name: String,
    type: HandlerType,
    noinline body: suspend C.(I) -> O,
): HandlerDefinition<I, O> =
    HandlerDefinition.of(
        name,
        type,
        serdes.create(typeTag<I>()),
        serdes.create(typeTag<O>()),
        HandlerRunner.of(serdes, runner = body),
    )

inline fun <reified I, reified O> requestOf(target: Target, body: I) =
    Request.of(target, typeTag<I>(), typeTag<O>(), body)
