"""The state machine's input and output: commands, effects, actions and apply versions."""
