"""The field numbers of the service protocol, for the SDK's own encoder and decoder.

Each name is a message of ``proto/service.proto`` followed by one of its fields, and a test compares
them with the generated bindings. Import the names individually, because an attribute lookup for
each field would slow every call down.
"""

# --- Values that several messages contain ---------------------------------------------------------

VALUE_CONTENT = 1
STATE_KEYS_KEYS = 1
PAIR_KEY, PAIR_VALUE = 1, 2  # a header, a state entry, or an item of a failure's metadata
FAILURE_CODE, FAILURE_MESSAGE, FAILURE_METADATA = 1, 2, 3

FUTURE_WAITING_COMPLETIONS = 1  # Before version 7, a suspension has these three fields itself.
FUTURE_WAITING_SIGNALS = 2
FUTURE_WAITING_NAMED_SIGNALS = 3
FUTURE_NESTED_FUTURES = 4
FUTURE_COMBINATOR_TYPE = 5

# --- Messages from the server ---------------------------------------------------------------------

START_ID = 1
START_DEBUG_ID = 2
START_KNOWN_ENTRIES = 3
START_STATE_MAP = 4
START_PARTIAL_STATE = 5
START_KEY = 6
START_RETRY_COUNT_SINCE_LAST_STORED_ENTRY = 7
START_RANDOM_SEED = 9
START_SCOPE = 10
START_DECLARED_INPUT = 1000
START_STEP_REPORT = 1001
START_ABSENT_STATE_KEYS = 1002
START_RUN = 1010
START_LABELS = 1020
START_DEADLINE_MS = 1021
START_HOLDABLE_POOLS = 1030
START_IS_UNIQUE = 1031
START_ATTEMPTS_REPORT = 1032
START_SUPPORTS_HOSTS = 1038
START_WAKES_ON_NOTIFICATIONS = 1039
START_NEEDS_RETRY_PERMIT = 1040
START_MARKED_STEPS = 1050
START_CHANGED_STATE_KEYS = 1060
START_ENTRIES_AT_SUSPENSION = 1070
START_AWAITED_AT_SUSPENSION = 1071
START_SUPERSEDED_AT_START = 1072
START_GUARDS_AT_START = 1073
START_LAST_ACCEPTED_COMMAND = 1090
START_NEW_CODE_DELAY_MS = 1097
START_INSTALLATION = 1110
START_DERIVED_AT_MS = 1111
START_TRACKS_SAGAS = 1130
START_IS_STICKY = 1150
START_WANTS_CHANGED_ARGUMENTS = 1160

INPUT_HEADERS, INPUT_VALUE = 1, 14
ACK_COMPLETION_ID = 1

NOTIFICATION_COMPLETION_ID, NOTIFICATION_SIGNAL_IDX, NOTIFICATION_SIGNAL_NAME = 1, 2, 3
NOTIFICATION_VOID, NOTIFICATION_VALUE, NOTIFICATION_FAILURE = 4, 5, 6
NOTIFICATION_INVOCATION_ID = 16

# --- Messages to the server -----------------------------------------------------------------------

PROPOSAL_RESULT_COMPLETION_ID, PROPOSAL_VALUE, PROPOSAL_FAILURE = 1, 14, 15
AWAITING_AWAITING_ON, AWAITING_EXECUTING_SIDE_EFFECTS = 1, 2
SUSPENSION_AWAITING_ON = 4
SEEN_NOTIFICATIONS = 1000  # in the Error, Suspension and AwaitingOn messages

ERROR_CODE = 1
ERROR_MESSAGE = 2
ERROR_STACKTRACE = 3
ERROR_RELATED_COMMAND_INDEX = 4
ERROR_RELATED_COMMAND_NAME = 5
ERROR_RELATED_COMMAND_TYPE = 6
ERROR_NEXT_RETRY_DELAY = 8
ERROR_BEHAVIOR = 9

# --- Commands -------------------------------------------------------------------------------------

# These mean the same in every command that has them.
COMMAND_SUBJECT = 1  # the key of state or of a promise, or the id of an invocation or awakeable
COMMAND_CALLEE_ID, COMMAND_RESULT_ID = 10, 11  # the completions that deliver these two
COMMAND_NAME = 12
COMMAND_VOID, COMMAND_VALUE, COMMAND_FAILURE = 13, 14, 15  # in an output, or an eager read of state
COMPLETION_VALUE, COMPLETION_FAILURE = 2, 3  # the result of a promise or awakeable

OUTPUT_ENDING = 1000
SET_STATE_VALUE = 3
GET_KEYS_KEY_PREFIX = 1000
SLEEP_WAKE_UP_TIME = 1
SIGNAL_IDX, SIGNAL_NAME, SIGNAL_IS_PROPAGATED = 2, 3, 1000
RUN_CALLED_AT = 1000

# A send has the same numbers for these.
CALL_SERVICE_NAME, CALL_HANDLER_NAME, CALL_PARAMETER = 1, 2, 3
CALL_IS_COMPENSATION, CALL_UNDOES_FROM, CALL_SIGNALS_DIGEST = 1000, 1003, 1004
SEND_INVOKE_TIME = 4

# Only the SDK reads these, which works because servers replay commands verbatim.
SDK_FINGERPRINT = 9  # A number below 16 saves a byte in every step.
SDK_ENCODED_FINGERPRINT = 1001
SDK_AT_MOST_ONCE = 1002
SDK_IS_DISTINCT = 1005
SDK_EARLIER_ERROR, SDK_ABANDONED_SAGAS, SDK_REFUNDED_SAGA = 1022, 1023, 1024
