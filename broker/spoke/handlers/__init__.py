"""The pipeline that every handler goes through, whether it serves calls, events or a consumer group."""
