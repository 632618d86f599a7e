# The score of a response is the number of its odd digits.
awk '{ print gsub(/[13579]/, "") }'
