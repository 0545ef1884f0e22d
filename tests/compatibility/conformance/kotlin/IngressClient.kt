import dev.restate.client.Client
import dev.restate.client.IngressException
import dev.restate.client.SendResponse
import dev.restate.client.SendResponse.SendStatus
import dev.restate.client.kotlin.attachSuspend
import dev.restate.client.kotlin.callSuspend
import dev.restate.client.kotlin.getOutputSuspend
import dev.restate.client.kotlin.response
import dev.restate.client.kotlin.sendStatus
import dev.restate.client.kotlin.sendSuspend
import dev.restate.client.kotlin.workflowHandle
import dev.restate.common.Target
import kotlin.time.Duration.Companion.milliseconds
import kotlinx.serialization.json.buildJsonObject
import kotlinx.serialization.json.put

/**
 * Calls services with the SDK's ingress client, and prints the results as JSON. Its environment
 * variables and its results are those of typescript/ingress_client.ts.
 */
suspend fun callServices(environment: Map<String, String>) {
    val key = environment.getValue("KEY")
    val prefix = environment.getValue("PREFIX")
    val client = Client.connect(environment.getValue("INGRESS"))
    val add = Target.virtualObject("${prefix}Store", key, "add")
    val workflow = client.workflowHandle<String>("${prefix}Workflow", key)

    val report = buildJsonObject {
        val greet = requestOf<_, String>(Target.service("${prefix}Basics", "greet"), "you")
        put("greeting", client.callSuspend(greet).response)
        put("total", client.callSuspend(requestOf<_, Int>(add, 2)).response)

        val idempotent = requestOf<_, Int>(add, 3).idempotencyKey(key)
        val firstSend = client.sendSuspend(idempotent, 50.milliseconds)
        put("firstSend", status(firstSend))
        put("repeatedSend", status(client.sendSuspend(idempotent, 50.milliseconds)))
        put("totalAfterSend", firstSend.attachSuspend().response)

        val run = requestOf<_, String>(Target.workflow("${prefix}Workflow", key, "run"), "order")
        put("submitted", status(client.sendSuspend(run)))
        put("isReadyBeforeEnd", workflow.getOutputSuspend().response.isReady)
        val approve = Target.workflow("${prefix}Workflow", key, "approve")
        client.callSuspend(requestOf<_, Unit>(approve, "yes"))
        put("attachedResult", workflow.attachSuspend().response)
        put("outputAfterEnd", workflow.getOutputSuspend().response.value)

        val failure = Argument(code = 418, message = "teapot")
        try {
            val target = Target.service("${prefix}Failing", "terminal_error")
            client.callSuspend(requestOf<_, Unit>(target, failure))
        } catch (error: IngressException) {
            put("errorStatus", error.statusCode)
        }
    }
    println(report)
}

private fun status(sent: SendResponse<*>) =
    if (sent.sendStatus == SendStatus.ACCEPTED) "Accepted" else "PreviouslyAccepted"
