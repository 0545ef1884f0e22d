"""The lifecycle of an invocation, from the accepted call to the stored result."""
