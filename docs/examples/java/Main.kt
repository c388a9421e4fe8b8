// The Java library from Kotlin, which cannot infer the type of the exception that the work throws.
//
// Wrap suspending code in `runBlocking`, because `once` would record an unfinished `Deferred` as a success.
fun main() = holdfast.client.Holdfast.connect().use { hf ->
    hf.once("billing/close", "2030-01").run<Exception> { attempt -> println("closing ${attempt.id()}") }
    val token = hf.lock("invoice/42").call<_, Exception> { held -> held.token() }
    hf.lead<Exception>("scheduler", "10.0.0.7:8080") { term -> println("leading ${term.token()} after $token") }
}
