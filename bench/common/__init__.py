"""What several kinds of measurement share."""
