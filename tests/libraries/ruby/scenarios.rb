# The Ruby scenarios; ../catalog.py describes their form. Usage: ruby scenarios.rb PORT NAME
require "logger"
require "redis"

WRONG_RESULT = 3
URL = "redis://127.0.0.1:#{Integer(ARGV[0])}/0"
SCENARIOS = {}

def works(name, &run) = SCENARIOS[name] = run
alias fails works

def expect(actual, expected)
  return if actual == expected

  puts "#{caller.first}: expected #{expected.inspect}, got #{actual.inspect}"
  exit WRONG_RESULT
end

works("redis-rb") do
  client = Redis.new(url: URL)
  expect client.multi { |each| each.set("a", 1); each.incrby("b", 2) }, ["OK", 2]
  expect client.eval("return redis.call('incr', KEYS[1])", keys: ["a"]), 2
  expect client.mget("a", "b"), %w[2 2]
end

works("Rails") do
  require "active_support"
  require "active_support/core_ext"
  require "active_support/cache/redis_cache_store"
  # The default timeout of one second is too short for a busy machine.
  cache = ActiveSupport::Cache::RedisCacheStore.new(url: URL, read_timeout: 10)
  cache.write_multi({ "a" => 1, "b" => 2 })
  cache.write("a", 3, unless_exist: true, expires_in: 60)
  expect cache.read_multi("a", "b"), { "a" => 1, "b" => 2 }
  expect Array.new(2) { cache.increment("n", 1, expires_in: 60) }, [1, 2]
  cache.delete_matched("a*")
  expect cache.read_multi("a", "b"), { "b" => 2 }
end

works("redis-rack") do
  require "rack"
  require "rack/mock"
  require "rack/session/redis"
  count = lambda do |env|
    session = env["rack.session"]
    session["visits"] = (session["visits"] || 0) + 1
    [200, {}, [session["visits"].to_s]]
  end
  app = Rack::MockRequest.new(Rack::Session::Redis.new(count, redis_server: URL))
  cookie = app.get("/")["Set-Cookie"]
  expect Array.new(2) { app.get("/", "HTTP_COOKIE" => cookie).body }, %w[2 3]
  expect app.get("/").body, "1"
end

works("rack-attack") do
  require "active_support"
  require "active_support/cache"
  require "rack"
  require "rack/mock"
  require "rack/attack"
  Rack::Attack.cache.store = Redis.new(url: URL)
  # Periods are aligned to the clock, so a short one could end during the scenario.
  Rack::Attack.throttle("requests", limit: 3, period: 365 * 86_400) { "user" }
  app = Rack::MockRequest.new(Rack::Attack.new(->(_env) { [200, {}, ["hello"]] }))
  expect Array.new(5) { app.get("/").status }, [200, 200, 200, 429, 429]
end

works("rollout") do
  require "rollout"
  writer, reader = Array.new(2) { Rollout.new(Redis.new(url: URL)) }
  writer.activate(:chat)
  expect [reader.active?(:chat), reader.features], [true, [:chat]]
  writer.deactivate(:chat)
  expect reader.active?(:chat), false
end

fails("sidekiq") do
  require "sidekiq"
  require "sidekiq/api"
  Sidekiq.redis = { url: URL }
  Sidekiq::Client.push("class" => "Report", "args" => [])
  Sidekiq::Client.push("class" => "Report", "args" => [], "at" => Time.now.to_f + 60)
  expect [Sidekiq::Queue.new.size, Sidekiq::ScheduledSet.new.size], [1, 1]
end

SCENARIOS.fetch(ARGV[1]).call
