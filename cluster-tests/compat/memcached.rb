# Dalli, the client behind Rails's cache store. Arguments: the addresses of several nodes.
require "dalli"

def check(holds)
  raise "failed" unless holds
end

client = Dalli::Client.new(ARGV, socket_timeout: 30, username: "app", password: "sesame", namespace: "rb")
%w[a n].each { |key| client.delete(key) }
check client.add("a", { list: [1, nil] }) && !client.add("a", 1)
check client.cas("a") { |value| value.merge(more: "é") }
check client.get("a") == { list: [1, nil], more: "é" }
check client.incr("n", 1, 60, 5) == 5 && client.decr("n", 2) == 3
items = (1..200).to_h { |number| ["k#{number}", number] }
client.multi { items.each { |key, value| client.set(key, value, 60) } }
check client.get_multi(*items.keys, "none") == items
check client.fetch("k1") { 0 } == 1 && client.touch("a", 100) && client.gat("k2", 100) == 2
check client.stats.values.all? { |stats| stats["curr_connections"].to_i > 0 }
puts "OK"
