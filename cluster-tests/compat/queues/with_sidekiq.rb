# A Sidekiq job. As a program, it enqueues a batch.
require "sidekiq"

Redis.silence_deprecations = true if defined?(Redis.silence_deprecations)
Sidekiq.configure_server do |config|
  (config.respond_to?(:[]=) ? config : config.options)[:poll_interval_average] = 0.5
end

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(name)
    raise "fails for good" if name == "failing"
    if name.end_with?("retried") && !File.exist?("sidekiq-#{name}")
      File.write("sidekiq-#{name}", "")
      raise "the first attempt fails"
    end
    File.write("sidekiq.done", "#{name}\n", mode: "a")
    sleep 0.02 until File.exist?("proceed")
  end
end

def named(kind)
  "#{ARGV[0]}-#{kind}".tap { |name| puts name }
end

unless Sidekiq.server?
  Job.set(queue: "high").perform_async(named("retried"))
  Job.set(retry: 0).perform_async("failing")
  Job.perform_in(1, named("delayed"))
  20.times { |number| Job.perform_async(named(number)) }
end
